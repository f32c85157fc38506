package diagnosis

import (
	"strings"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// checkSalvage reports a broker's salvage directory, and why the cluster lacks its data.
func (a *assessment) checkSalvage(b *v1.Broker, r *intrav1.ExamineResponse) {
	advice, suspects := r.GetSalvageAdvice(), r.GetRolledBackBrokers()
	if advice == "" {
		return
	}
	if len(suspects) == 0 {
		a.addBroker(b, "", "holds data that a cluster recovery left out", advice)
		return
	}
	names := make([]string, len(suspects))
	for i, id := range suspects {
		names[i] = id // it may have been removed since
		for _, other := range a.Status.GetBrokers() {
			if other.GetId() == id {
				names[i] = a.nameBroker(other) + " (" + id + ")"
			}
		}
	}
	text := "holds committed data that the cluster lost when broker " + strings.Join(names, " or ") +
		" went back in time, as after a start from a disk snapshot"
	a.addBroker(b, "", text, "The data is on broker "+a.nameBroker(b)+". "+advice)
}

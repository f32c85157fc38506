package diagnosis

import (
	"fmt"
	"time"
)

// describeLevel announces the automatic raise of the feature level. It is no warning, because every
// upgrade passes through this state.
func (a *assessment) describeLevel() (text string) {
	var older []string
	for _, b := range a.Status.GetBrokers() {
		if b.GetLevel() <= a.Status.GetLevel() {
			older = append(older, b.GetName())
		}
	}
	if rises := a.Status.GetLevelRisesAt(); rises != nil {
		text = fmt.Sprintf(" The feature level rises to %d at %s, or later if a broker is offline.",
			a.Status.GetNextLevel(), rises.AsTime().Format(time.RFC3339))
	} else if len(older) > 0 && len(older) < len(a.Status.GetBrokers()) {
		text = fmt.Sprintf(" The feature level rises a day after the upgrade of %s, starting with %s.",
			count(len(older), "more broker"), older[0])
	} else {
		return ""
	}
	text += " After that, the cluster cannot be downgraded, so upgrade any second region first."
	if until := a.Status.GetLevelPostponedUntil(); until != nil {
		text += fmt.Sprintf(" The raise is postponed until %s.", until.AsTime().Format(time.RFC3339))
	}
	return text + " `malachi cluster level` raises the level sooner, or postpones that."
}

package sim

import (
	"time"

	"github.com/malachilog/malachi/e2e/sim/world"
)

// startSyncs is about the number of syncs on each disk until a broker is ready.
const startSyncs = 25

// interruptStart strikes while a broker starts. All other faults wait until it is ready.
func (r *run) interruptStart(s step) string {
	r.heal(nil)
	b := r.pickBroker(s[1])
	if s[2] == "new" && len(r.cluster.Running()) < maxBrokers {
		b = r.cluster.AddBroker(b.Zone)
	} else {
		r.world.PowerLoss(b)
		b.Start()
	}
	disk := map[string]*world.Disk{"data": b.Data, "raft": b.Raft}[s[3]]
	for n := r.rng.IntN(startSyncs); n > 0 && b.Ready() != nil; n-- {
		disk.AwaitSync(time.Second)
	}
	if s[4] == "power-loss" {
		r.world.PowerLossDuringSync(disk, time.Second, b)
		return ""
	}
	for _, other := range r.cluster.Running() {
		if other != b {
			r.world.Net.Cut(b.Host, other.Host)
		}
	}
	r.world.Sleep(8 * time.Second) // a Raft command times out
	return ""
}

package succession

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/root"
)

// The simulation runs one successor beside one other broker of its slot. That broker stops, returns
// and is drained; its data moves; reads and proposals fail; and the successor restarts. The
// decommission service removes the other broker once a whole step has passed with it
// decommissioning and empty.

const settleSteps = 3

type world struct {
	r       *rand.Rand
	machine Machine
	trace   []string

	running, removed   bool
	down               int  // steps since it stopped
	startedLater       bool // it has registered since the successor was admitted
	state              root.BrokerState
	critical, uploaded int
	improvable         int

	// Since the successor last started:
	overlapped, proposed, ready bool
	recovered                   bool // a recovery had removed the other broker
}

func (w *world) note(format string, args ...any) {
	w.trace = append(w.trace, fmt.Sprintf(format, args...))
}

func (w *world) disturb() {
	switch w.r.IntN(24) {
	case 0:
		w.running, w.down = false, 0
		w.note("it stops")
	case 1:
		if !w.removed {
			// After a partition, it returns without a new registration.
			w.running, w.startedLater = true, w.startedLater || w.r.IntN(2) == 0
			w.note("it returns, restarted %v", w.startedLater)
		}
	case 2:
		w.machine, w.overlapped, w.proposed, w.ready = Machine{}, false, false, false
		w.recovered = false
		w.note("the successor restarts")
	case 3:
		if w.state == root.BrokerActive {
			w.state = root.BrokerDraining
		}
	case 4:
		w.improvable++
	}
}

// moveData does one unit of the planners' work.
func (w *world) moveData() {
	switch {
	case w.running:
		w.down = 0
	case w.down < settleSteps:
		w.down++
	case w.critical > 0:
		w.critical--
		w.improvable++ // a dead voter is removed before its replacement is promoted
		return
	case w.uploaded > 0:
		w.uploaded--
	}
	w.improvable = max(0, w.improvable-1)
}

func (w *world) observe(faulty bool) (o Observation) {
	if !w.removed {
		o.Peers = []Peer{{
			ID: 1, State: w.state, Responds: w.running, Offline: !w.running && w.down >= settleSteps,
			Succeeded: !w.startedLater,
		}}
	}
	if o.Fresh = w.machine.NeedsCounts(o.Peers) && (!faulty || w.r.IntN(4) > 0); o.Fresh {
		o.Improvable = w.improvable
		for i := range o.Peers {
			o.Peers[i].Critical, o.Peers[i].Replicas = w.critical, w.uploaded
		}
	}
	return o
}

// step returns the violated invariant, if any.
func (w *world) step(faulty bool) string {
	w.moveData()
	waited := w.machine.waited || w.recovered
	d := w.machine.Step(w.observe(faulty))
	w.note("critical %d, uploaded %d, improvable %d: %+v", w.critical, w.uploaded, w.improvable, d)
	w.overlapped = w.overlapped || w.running
	unsafe := (!w.removed && !w.overlapped && w.critical > 0) || (waited && w.improvable > 0)
	switch {
	case w.ready && d.Waits != "":
		return "it became unready"
	case !w.ready && d.Waits == "" && unsafe:
		return "it is ready too early"
	case w.running && w.proposed && w.state == root.BrokerDecommissioning && len(d.Changes) == 0:
		return "a running broker stays decommissioned"
	}
	w.ready = d.Waits == ""
	wasLeaving := w.state == root.BrokerDecommissioning
	for _, c := range d.Changes {
		leaves := c.To == root.BrokerDecommissioning
		switch {
		case leaves && (w.overlapped || w.startedLater || w.down < settleSteps):
			return "it decommissions a broker that it has not replaced"
		case leaves && w.critical+w.uploaded > 0:
			return "it decommissions a broker that has data"
		case faulty && w.r.IntN(4) == 0: // lost
		default:
			w.state, w.proposed = c.To, w.proposed || leaves
		}
	}
	if wasLeaving && w.state == root.BrokerDecommissioning && !w.running && w.r.IntN(2) == 0 {
		w.removed = true
	}
	return ""
}

func TestSuccessionHistoriesKeepInvariants(t *testing.T) {
	inv.Covers(t, "INV-Z2", "INV-Z3")
	counts := map[string]int{}
	for seed := range uint64(3300) {
		r := rand.New(rand.NewPCG(seed, 3))
		w := &world{r: r, running: r.IntN(4) == 0, critical: r.IntN(4), uploaded: r.IntN(4)}
		if seed >= 3000 {
			w = &world{r: r, recovered: true, removed: true, improvable: r.IntN(8)}
			w.machine.AwaitRedundancy()
		}
		violation := ""
		for i := 0; i < 80 && violation == ""; i++ {
			faulty := i < 20
			if faulty {
				w.disturb()
			}
			violation = w.step(faulty)
		}
		replaced := !w.overlapped && !w.startedLater
		switch {
		case violation != "":
		case !w.ready:
			violation = "it never becomes ready"
		case replaced && !w.removed:
			violation = "the old ID remains"
		case w.overlapped && !w.running && !w.removed && w.machine.Step(w.observe(false)).Spared == 0:
			violation = "the old ID remains without a warning"
		}
		if violation != "" {
			t.Fatalf("history %d: %s\n  %s", seed, violation, strings.Join(w.trace, "\n  "))
		}
		counts[fmt.Sprintf("proposed %v, removed %v", w.proposed, w.removed)]++
	}
	if len(counts) != 4 {
		t.Errorf("not every outcome occurred: %v", counts)
	}
}

func TestOperatorsDecommissionOfARunningBrokerStands(t *testing.T) {
	var m Machine
	replaced := Observation{Fresh: true, Peers: []Peer{{ID: 1, Offline: true, Succeeded: true}}}
	if d := m.Step(replaced); len(d.Changes) != 1 {
		t.Fatalf("got %+v, want 1 change", d)
	}
	for i, state := range []root.BrokerState{root.BrokerDecommissioning, root.BrokerActive, root.BrokerDecommissioning} {
		d := m.Step(Observation{Peers: []Peer{{ID: 1, State: state, Responds: true}}})
		if activates := len(d.Changes) == 1 && d.Changes[0].To == root.BrokerActive; activates != (i == 0) {
			t.Errorf("step %d: %+v", i, d)
		}
	}
}

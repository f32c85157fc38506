package departure

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage"
)

// node is a simulated broker. Its ID is its index.
type node struct {
	down, unready bool
	phase         Phase
	machine       Machine
	seen          []Peer // the responses of the current round
}

// cluster needs a majority of its brokers. No time passes in it, so no limit ends a wait.
type cluster []node

func (c cluster) tolerance() int { return (len(c) - 1) / 2 }

func (c cluster) count(matches func(node) bool) int {
	return len(c) - len(slices.DeleteFunc(slices.Clone(c), matches))
}

func (c cluster) signal(i int) {
	if n := &c[i]; !n.down && n.phase == Staying {
		n.phase, n.machine = Leaving, Machine{Self: storage.BrokerID(i)}
	}
}

// heal takes a broker one step from down to ready.
func (c cluster) heal(i int) {
	c[i].unready = c[i].down
	c[i].down = false
}

// advance lets a signalled broker ask one peer, or end its round.
func (c cluster) advance(i int) {
	n := &c[i]
	if n.phase == Staying {
		return
	}
	if j := (i + 1 + len(n.seen)) % len(c); j != i {
		p := c[j]
		n.seen = append(n.seen, Peer{
			ID: storage.BrokerID(j), Offline: p.down, Responds: !p.down, Ready: !p.unready, Phase: p.phase,
		})
		return
	}
	d := n.machine.Step(Observation{
		Ready: !n.unready, Peers: n.seen,
		IsNeeded: func(gone []storage.BrokerID) bool { return len(gone) >= c.tolerance() },
	})
	n.phase, n.seen = d.Phase, nil
	if d.Stop {
		*n = node{down: true, unready: true}
	}
}

// finish advances all brokers in lockstep, which never breaks a tie by chance, and reports whether
// every signalled broker has stopped.
func (c cluster) finish(restart bool) bool {
	for range 100 {
		for i := range c {
			c.advance(i)
			if restart {
				c.heal(i)
			}
		}
	}
	return c.count(func(n node) bool { return n.phase != Staying }) == 0
}

func TestInterleavedStopsKeepAMajorityAndEnd(t *testing.T) {
	inv.Covers(t, "INV-Z6")
	rng := rand.New(rand.NewPCG(testseed.For(t), 0))
	for run := range 1000 {
		c := make(cluster, 3+rng.IntN(3))
		stays := rng.IntN(len(c))
		for range rng.IntN(400) {
			switch i, action := rng.IntN(len(c)), rng.IntN(6); {
			case action == 0 && i != stays:
				c.signal(i)
			case action == 1:
				c.heal(i)
			default:
				c.advance(i)
			}
			if c.count(func(n node) bool { return n.unready }) > c.tolerance() {
				t.Fatalf("run %d: the majority is lost: %+v", run, c)
			}
		}
		stopAll := run%2 == 0
		for i := range c {
			if stopAll || i != stays {
				c.signal(i)
			}
		}
		if !c.finish(!stopAll) {
			t.Fatalf("run %d: a broker still waits: %+v", run, c)
		}
	}
}

func TestWaitEndsWhenItCannotHelp(t *testing.T) {
	const never = time.Hour
	up, offline, silent := Peer{Responds: true, Ready: true}, Peer{Offline: true}, Peer{}
	waiting := Peer{Responds: true, Ready: true, Phase: Waiting}
	needed := func([]storage.BrokerID) bool { return true }
	for name, c := range map[string]struct {
		seen Observation
		want time.Duration
	}{
		"all are ready":      {Observation{Ready: true, Peers: []Peer{up, up}}, 0},
		"two brokers":        {Observation{Ready: true, Peers: []Peer{{Responds: true}}}, 0},
		"all others stop":    {Observation{Ready: true, Peers: []Peer{offline, waiting}}, 0},
		"one is down":        {Observation{Ready: true, Peers: []Peer{offline, up}}, never},
		"the other is mute":  {Observation{Ready: true, Peers: []Peer{offline, silent}}, futileAfter},
		"a repair is due":    {Observation{Ready: true, Peers: []Peer{up, up}, AwaitsRepair: true}, never},
		"all stop before it": {Observation{Ready: true, Peers: []Peer{waiting, waiting}, AwaitsRepair: true}, 0},
		"no quorum":          {Observation{Peers: []Peer{offline, up}}, futileAfter},
		"a slow follower": { // one more round confirms the stop
			Observation{Ready: true, Peers: []Peer{up, up}, Lagging: true}, catchUpLimit + time.Second,
		},
	} {
		// The times count from the change, however long the broker has waited before it.
		for _, start := range []time.Duration{0, never} {
			m, o := Machine{}, c.seen
			m.Step(Observation{Elapsed: start, Ready: true, Peers: []Peer{offline, up}, IsNeeded: needed})
			o.Elapsed, o.IsNeeded = start, needed
			m.Step(o)
			for o.Elapsed < start+never && !m.Step(o).Stop {
				o.Elapsed += time.Second
			}
			if got := o.Elapsed - start; got != c.want {
				t.Errorf("%s: it stops after %v, want %v", name, got, c.want)
			}
		}
	}
}

package drill

import (
	"syscall"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
)

// A broker is killed, stopped, paused and run out of disk space. There is no load, because a write
// could hide a stuck range. Every range must become readable and then writable, during and after
// the fault.
func TestIdleRangesRecoverWithoutWrites(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-S18", "INV-S19", "INV-S11")
	c := newCluster(t, 3)
	for _, b := range c.nodes {
		smallDisk(t, b, "1500m")
	}
	c.Start()
	q := c.quiet(40, 2)
	faults := []struct {
		what string
		do   func(b *node) (end func())
	}{
		{"killed", func(b *node) func() { b.Kill(); return func() { b.Launch(); b.Await() } }},
		{"paused", func(b *node) func() { b.Signal(syscall.SIGSTOP); return func() { b.Signal(syscall.SIGCONT) } }},
		{"stopped", func(b *node) func() { b.Stop(); return func() { b.Launch(); b.Await() } }},
		{"full", func(b *node) func() { return fill(t, b, 16<<20) }},
	}
	for round := range 3 {
		for i, fault := range faults {
			victim := c.nodes[(i+round)%3]
			t.Logf("node %d is %s", victim.Number, fault.what)
			end := fault.do(victim)
			q.checkAvailableWithout(victim)
			t.Logf("node %d is back", victim.Number)
			end()
			q.checkAvailable()
		}
		if !longDrills() {
			break
		}
	}
}

package scenarios

import (
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	"github.com/malachilog/malachi/services/broker"
)

func withStopWait(brokers int, limit time.Duration) setup {
	return setup{brokers: brokers, slots: true, configure: func(c *broker.Config) { c.StopWait = limit }}
}

func (f *fixture) awaitRunning(n int) {
	f.t.Helper()
	f.until("the brokers have stopped", func() bool { return len(f.Running()) <= n })
}

// checkStillServing requires that n brokers outlast every timeout of a stop, and accept writes.
func (l *ledger) checkStillServing(n int) {
	l.f.t.Helper()
	l.f.Sleep(25 * time.Second)
	if got := len(l.f.Running()); got != n {
		l.f.t.Fatalf("%d brokers run, want %d", got, n)
	}
	l.writeRounds(1)
}

func TestStopWaitsWhileItWouldBlockWrites(t *testing.T) {
	inv.Covers(t, "INV-Z6")
	simulate(t, withStopWait(3, time.Hour), func(f *fixture) {
		all, l := f.Brokers(), f.newLedger(topic, 2, "")
		l.writeRounds(1)
		all[2].Stop()
		if f.hasLogged(nil, "waiting to stop") {
			f.t.Error("a broker of a healthy cluster waited")
		}
		f.start(all[2])

		// The failure detector has not noticed the crash yet.
		f.Kill(all[0])
		all[1].Signal()
		l.checkStillServing(2)
		status := f.RunCommand(f.within(world.Patience), "cluster", "status").Stdout
		if !strings.Contains(status, "is waiting to stop") || !f.hasLogged(all[1], all[0].Name+") is down") {
			f.t.Errorf("the log or the status does not explain the wait:\n%s", status)
		}
		all[0].Start()
		f.awaitRunning(2)
		l.writeRounds(1)
		f.start(all[1])

		all[0].Signal()
		all[1].Signal()
		l.checkStillServing(2)
		l.verifyAt(f)

		all[2].Signal()
		f.awaitRunning(0)
	})
}

func TestStopWaitsForTheTakeoverOfASlot(t *testing.T) {
	inv.Covers(t, "INV-Z6")
	skipIfShort(t)
	simulate(t, withStopWait(3, time.Hour), func(f *fixture) {
		all, l := f.Brokers(), f.newLedger(topic, 2, "")
		l.writeRounds(1)
		all[0].BlankDisks()
		f.start(all[0])
		all[1].Signal()
		l.checkStillServing(3)
		f.awaitRunning(2)
		f.must(f.getReadyz(all[0]))
		l.writeRounds(1)
		l.verifyAt(f)
	})
}

// Each group has three of the five brokers as voters, so not any two of them may stop.
func TestStopsOfMostBrokersKeepEveryQuorum(t *testing.T) {
	inv.Covers(t, "INV-Z6")
	skipIfShort(t)
	simulate(t, withStopWait(5, time.Hour), func(f *fixture) {
		all, l := f.Brokers(), f.newLedger(topic, 4, "")
		l.writeRounds(1)
		for _, b := range all[1:] {
			b.Signal()
		}
		f.awaitRunning(4)
		f.Sleep(25 * time.Second)
		l.writeRounds(1)
		f.createTopic("another", 1, "")
		l.verifyAt(f)
		all[0].Signal()
		f.awaitRunning(0)
	})
}

func TestStopWaitIsBounded(t *testing.T) {
	simulate(t, withStopWait(3, 15*time.Second), func(f *fixture) {
		all := f.Brokers()
		f.Kill(all[0])
		all[1].Stop()
		all[2].Stop()
		if !f.hasLogged(all[1], "stop_wait has passed") || !f.hasLogged(all[2], "waiting cannot help") {
			f.t.Error("the second broker must use up its time, and the last one must not")
		}
	})
}

// New brokers are ready before they have votes and replicas.
func TestStopWaitsUntilNewBrokersCanTakeOver(t *testing.T) {
	simulate(t, withStopWait(1, time.Hour), func(f *fixture) {
		first, l := f.Brokers()[0], f.newLedger(topic, 2, "")
		l.writeRounds(1)
		f.start(f.addStopped(2)...)
		first.Signal()
		f.awaitRunning(2)
		f.createTopic("another", 1, "")
	})
}

// A new broker that restarts no longer knows that it replaces a lost one, so it is ready at once.
func TestStopWaitsForRedundancyAfterARecovery(t *testing.T) {
	skipIfShort(t)
	simulate(t, withStopWait(3, time.Hour), func(f *fixture) {
		all, l := f.Brokers(), f.newLedger(topic, 2, "")
		l.writeRounds(1)
		f.Kill(all...)
		all[0].Recover(f.within(world.Patience), "--yes")
		f.start(all[0])
		for _, b := range all[1:] {
			b.BlankDisks()
			f.start(b)
			f.Kill(b)
		}
		f.start(all[1:]...)
		all[0].Signal()
		f.awaitRunning(2)
		f.createTopic("another", 1, "")
		l.writeRounds(1)
	})
}

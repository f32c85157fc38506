package consumer

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/internal/core/group/classic"
)

// startStatic returns a stored group of one static member, and that member's next heartbeat.
func startStatic(t *testing.T, s Subscription) (*Group, *Heartbeat) {
	g := Load(&Table{}, 0, 0)
	h := &Heartbeat{Caller: classic.Caller{ID: "m", Instance: "i"}, SessionMS: 1000, Names: s.Names, Resolved: s}
	reply, err := g.Heartbeat(h, 0)
	if err != nil || g.Flush(discard, 0) != nil {
		t.Fatal(err)
	}
	h.Generation = reply.Epoch
	return g, h
}

func TestFreeRequestsWriteNothing(t *testing.T) {
	g, h := startStatic(t, Subscription{})
	h.IsFree, h.Rack = true, "other"
	_, err := g.Heartbeat(h, 0)
	if !errors.Is(err, ErrBusy) || g.NeedsStore() {
		t.Errorf("a change that was not charged gets %v", err)
	}
	h.Generation = AwayEpoch
	for _, wantsStore := range []bool{true, false} {
		_, err = g.Heartbeat(h, 0)
		if err != nil || g.NeedsStore() != wantsStore {
			t.Errorf("leaving writes: %v, want %v: %v", g.NeedsStore(), wantsStore, err)
		}
		_ = g.Flush(discard, 0)
	}
}

func TestRenewContinuesASession(t *testing.T) {
	g, h := startStatic(t, Subscription{})
	g.Renew(h.Caller, 900*millisecond)
	if expired := g.Tick(1500 * millisecond); len(expired) > 0 {
		t.Errorf("%v have expired", expired)
	}
}

func TestClassicSizeIsKnownWithoutEncoding(t *testing.T) {
	g, _ := startStatic(t, Subscription{
		Selector: Selector{Names: []string{"missing", "named"}},
		Topics:   []Topic{{Name: "matched", Partitions: 3}, {Name: "named", Partitions: 2}},
	})
	joinWith(t, g, "idle", "")
	want := 0
	for _, m := range g.table.ShowAsClassic().Members {
		want += m.Size()
	}
	if got := g.table.MeasureAsClassic(); got != want {
		t.Errorf("got %d bytes, want %d", got, want)
	}
}

// librdkafka uses the interval as the timeout of a heartbeat.
func TestWaitingMemberKeepsTheFullInterval(t *testing.T) {
	s := Subscription{Selector: NewSelector([]string{"t"}), Topics: []Topic{{Name: "t", Partitions: 2}}}
	g, _ := startStatic(t, s)
	h := &Heartbeat{Caller: classic.Caller{ID: "waiting"}, SessionMS: 45_000, Names: s.Names, Resolved: s}
	reply, err := g.Heartbeat(h, 0)
	if err != nil || len(reply.Assignment) > 0 || reply.IntervalMS != maxIntervalMS {
		t.Errorf("got %+v, %v, want no partition yet and an interval of %d ms", reply, err, maxIntervalMS)
	}
}

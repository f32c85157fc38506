package scale

import (
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// A third of the history is younger than an hour, and so must keep a replica. How much of that is
// copied varies, because balanced ranges can keep all their replicas on the brokers that leave.
func TestDecommissionCopiesLittleOfAnUploadedHistory(t *testing.T) {
	inv.Covers(t, "INV-T20")
	skipIfShort(t)
	simulate(t, options{brokers: 6, founders: 3}, func(r *rig) {
		l := r.addTopic(topic{name: "t", ranges: 16, rate: 300})
		r.Sleep(3 * time.Minute)
		r.switchOff()
		r.Sleep(time.Hour)
		r.switchOn()
		recent := time.Now()
		r.Sleep(90 * time.Second)

		leaving := r.Brokers()[3:]
		var held float64
		for _, s := range r.listSegments("t") {
			for _, b := range leaving {
				if slices.Contains(s.GetReplicas(), b.ID().String()) {
					held += toMegabytes(int64(s.GetBytes()))
				}
			}
		}
		before := r.readMeters()
		for _, b := range leaving {
			call(r, r.Client.Admin().SetBrokerState,
				&v1.SetBrokerStateRequest{Broker: b.ID().String(), State: "decommissioning"})
		}
		took := r.timeUntil("the brokers to leave", time.Second, time.Minute, func() bool {
			return !slices.ContainsFunc(leaving, (*world.Broker).IsRunning)
		})
		copied := r.readMeters().since(before).copied.sum()
		r.t.Logf("three brokers held %.0f MB, and left in %v; %.0f MB (%.1f%%) were copied",
			held, took, copied, 100*copied/held)
		if copied == 0 || copied > 0.2*held {
			r.t.Errorf("got %.0f MB of copies, want some, and at most 20%% of %.0f MB", copied, held)
		}

		for _, s := range r.listSegments("t") {
			isRecent := s.GetState() == v1.Segment_SEALED && s.GetSealTime().AsTime().After(recent)
			if isRecent && len(s.GetReplicas()) == 0 {
				r.t.Errorf("segment %s has no replica, although it was sealed within the last hour", s.GetId())
			}
		}
		l.stop()
		l.startConsumer("", func() {})
		r.timeUntil("a new consumer to read all records", time.Second, world.Patience, func() bool {
			return l.delivered.Load() == l.sent.Load()
		})
	})
}

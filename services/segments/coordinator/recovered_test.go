package coordinator

import (
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/replication"
)

// The recovered metadata lacks a seal that broker B has applied. Broker A missed it.
func TestSealAdoptsTheEndOfASealedReplica(t *testing.T) {
	inv.Covers(t, "INV-Z5", "INV-S11")
	for name, unsealed := range map[string]storage.End{"shorter": 4, "longer": 12} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				w := newWorld(t, brokerA, brokerB, brokerC)
				c := w.coordinator()
				seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
				w.MarkRecovered(seg.ID.Range)
				w.Do(func() {
					w.Brokers[brokerA].FenceResponse = rangelog.FenceResponse{End: unsealed, Pos: 400, Digest: 5}
					w.Brokers[brokerB].FenceErr = storage.ErrSealed
					w.Brokers[brokerB].Verified = wire.Prefix{
						Found: true, Recorded: rangelog.Recorded{End: 10, Bytes: 1000, Digest: 77},
					}
					w.Brokers[brokerC].Unreachable = true
				})
				done := sealInBackground(c, seg.ID, replication.ReasonRestart)
				after(time.Minute)
				requireSealed(t, done)
				if got := w.Segment(seg.ID); got.End != 10 || got.DataBytes != 1000 || got.Digest != 77 {
					t.Errorf("sealed as %+v", got)
				}
				if by := c.AllBlocked(); len(by) > 0 {
					t.Errorf("still blocked: %v", by)
				}
			})
		})
	}
}

func TestRecoveredRangeIsListedUntilItIsSealed(t *testing.T) {
	inv.Covers(t, "INV-S11")
	bubble(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		c := w.coordinator()
		seg := w.AddOpen(w.AddTopic("t"), 2, brokerA, brokerB, brokerC)
		w.MarkRecovered(seg.ID.Range)
		expect := func(cause string) {
			t.Helper()
			if by := c.AllBlocked()[seg.ID.Range]; !strings.Contains(by, cause) {
				t.Errorf("blocked by %q, want %q", by, cause)
			}
		}
		expect("the seal is pending")
		w.Do(func() { w.Brokers[brokerB].FenceErr, w.Brokers[brokerC].Unreachable = storage.ErrSealed, true })
		done := sealInBackground(c, seg.ID, replication.ReasonRestart)
		after(time.Minute)
		expect("its sealed replica does not verify")
		w.Do(func() { w.Brokers[brokerC].Unreachable = false })
		after(time.Minute)
		requireSealed(t, done)
		if by := c.AllBlocked(); len(by) > 0 {
			t.Errorf("still blocked: %v", by)
		}
	})
}

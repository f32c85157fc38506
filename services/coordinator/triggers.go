package coordinator

import (
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// sealInputs holds the facts that decide whether an open segment is sealed.
type sealInputs struct {
	brokers map[storage.BrokerID]placement.Broker
	boot    storage.Boot // of its primary, as registered now
	resize  bool         // see history.shouldResize
	// next returns the policy and placement of the next segment. It is called only when needed.
	next func() (root.Policy, []storage.BrokerID, error)
}

// findSealReason returns why an open segment must be sealed, or "": it can no longer be served, or
// a new one would be placed better. A working segment stays open while the next one cannot be
// placed. The primary reports size, age and a lost quorum through RequestSeal.
func (s *sealInputs) findSealReason(seg *metadata.Segment) replication.Reason {
	primary := s.brokers[seg.Primary()]
	there, writable := placement.CountAvailable(seg.Replicas, s.brokers)
	switch {
	case s.boot != seg.PrimaryBoot():
		return replication.ReasonRestart
	case primary.Absent:
		return replication.ReasonPrimaryGone
	case primary.Failed:
		return replication.ReasonFailed
	case there < int(seg.Quorum): // an idle primary does not notice this
		return replication.ReasonPrimaryGone
	}
	impaired, draining := !primary.Writable() || writable < int(seg.Quorum), false
	for _, b := range seg.Replicas {
		draining = draining || s.brokers[b].Draining
	}
	if !impaired && !draining && !s.resize {
		return ""
	}
	policy, next, err := s.next()
	if err != nil {
		return ""
	}
	_, writable = placement.CountAvailable(next, s.brokers)
	switch {
	case draining, impaired && writable >= policy.Quorum() && s.brokers[next[0]].Writable():
		return replication.ReasonDrain
	case s.resize:
		return replication.ReasonUnderReplicated
	}
	return ""
}

// rollEvery bounds how often a range is rolled because its set is too small (INV-M8).
const rollEvery = 10 * time.Minute

// history tracks broker availability over time, to debounce flapping brokers.
type history struct {
	settle time.Duration // see Config.SettleTime

	mu     sync.Mutex
	enough [root.MaxReplicationFactor + 1]time.Time // since when at least i brokers have been eligible, or zero
	drains map[storage.BrokerID]bool                // draining at the last observation
	failed map[storage.BrokerID]time.Time           // since when the storage of brokers is known to have failed
	rolled map[storage.RangeID]time.Time            // last roll for a set that was too small
}

// observeBrokers updates the history. If an operator has activated a broker, the settle time and
// the roll interval are waived.
func (h *history) observeBrokers(brokers []placement.Broker, now time.Time) {
	fit := 0
	drains := map[storage.BrokerID]bool{}
	activated := false
	failed := map[storage.BrokerID]time.Time{}
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, b := range brokers {
		if b.Failed {
			failed[b.ID] = now
			if since, before := h.failed[b.ID]; before {
				failed[b.ID] = since
			}
		}
		switch {
		case b.Absent || b.Skewed || b.Failed:
		case b.Draining:
			drains[b.ID] = true
		default:
			fit++
			activated = activated || h.drains[b.ID]
		}
	}
	h.drains, h.failed = drains, failed
	if activated {
		clear(h.rolled)
	}
	for n := range h.enough {
		switch {
		case fit < n:
			h.enough[n] = time.Time{}
		case activated:
			h.enough[n] = now.Add(-h.settle)
		case h.enough[n].IsZero():
			h.enough[n] = now
		}
	}
}

// shouldResize reports whether to roll a segment because its replica set does not match the policy
// and enough brokers are available.
func (h *history) shouldResize(seg *metadata.Segment, policy root.Policy, now time.Time) bool {
	changed := int(seg.ReplicationFactor) != policy.ReplicationFactor || int(seg.Quorum) != policy.Quorum()
	if seg.N() >= policy.ReplicationFactor && !changed {
		return false
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if enough := h.enough[policy.ReplicationFactor]; enough.IsZero() || !changed && now.Sub(enough) < h.settle {
		return false
	}
	if last, ok := h.rolled[seg.ID.Range]; ok && now.Sub(last) < rollEvery && !changed {
		return false
	}
	return true
}

// markResized records that a range was rolled to resize its replica set.
func (h *history) markResized(id storage.RangeID, now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.rolled[id] = now
}

// failedFor returns how long a broker's storage has been known to have failed, or 0.
func (h *history) failedFor(b storage.BrokerID, now time.Time) time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	if since, failed := h.failed[b]; failed {
		return now.Sub(since)
	}
	return 0
}

// StorageFailedFor returns how long the storage of a broker has been known to have failed, or 0.
func (c *Coordinator) StorageFailedFor(b storage.BrokerID) time.Duration {
	return c.history.failedFor(b, c.deps.Now())
}

package coordinator

import (
	"context"
	"fmt"
	"maps"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment"
)

// chooseNextReplicas is where the next segment of a range would be opened now, and by which policy. Errors: *placement.Shortage (storage.ErrUnavailable), those of NextPolicy.
func (c *Coordinator) chooseNextReplicas(r *metadata.Range) (policy root.Policy, set []storage.BrokerID, err error) {
	if policy, err = c.NextPolicy(r); err != nil {
		return policy, nil, err
	}
	id := storage.SegmentID{Range: r.ID, Seq: r.NextSegment}
	if set, err = c.placeSegment(id, policy); err != nil {
		err = fmt.Errorf("place %s: %w", id, err)
	}
	return policy, set, err
}

// NextPolicy is the policy by which the next segment of a range is opened. Where the topic's does not exist, it is opened as the last one was. Errors:
// storage.ErrPolicyUnresolved (there is no last one), storage.ErrTopicNotFound.
func (c *Coordinator) NextPolicy(r *metadata.Range) (root.Policy, error) {
	t, err := c.deps.ControlPlane.CachedActiveTopic(r.ID.Topic)
	if err != nil {
		return root.Policy{}, fmt.Errorf("topic %s: %w", r.ID.Topic, err)
	}
	policy, resolved := c.deps.ControlPlane.CachedPolicyOf(t)
	if resolved {
		return policy, nil
	}
	last := findLastSegment(t, r)
	if last == nil {
		return root.Policy{}, fmt.Errorf("POLICY_UNRESOLVED: topic %s is bound to policy %s: %w", t.Name, t.Policy, storage.ErrPolicyUnresolved)
	}
	return policy.Like(int(last.ReplicationFactor), int(last.Quorum)), nil
}

// refreshCache brings the cached root state and topic up to date.
func (c *Coordinator) refreshCache(ctx context.Context, t *metadata.Topic) error {
	_, err := c.deps.ControlPlane.ReadTopic(ctx, t.Name)
	if err == nil {
		_, err = c.deps.ControlPlane.ReadState(ctx)
	}
	return err
}

// findLastSegment is the last segment of a range, or before it has one, of those that it follows.
func findLastSegment(t *metadata.Topic, r *metadata.Range) *metadata.Segment {
	seen := map[storage.RangeID]bool{r.ID: true} // after splits and merges there are many ways to the same one
	for next := []*metadata.Range{r}; len(next) > 0; next = next[1:] {
		if last := next[0].Last(); last != nil {
			return last
		}
		for _, p := range next[0].Parents {
			if from := t.Range(p.Range); from != nil && !seen[p.Range] {
				seen[p.Range] = true
				next = append(next, from)
			}
		}
	}
	return nil
}

func (c *Coordinator) placeSegment(id storage.SegmentID, policy root.Policy) ([]storage.BrokerID, error) {
	least := max(policy.Quorum(), policy.MinReplicas)
	return placement.Choose(placement.KeyOfSegment(id), c.deps.Brokers(), policy.ReplicationFactor, placement.Rules{
		SpreadBy: policy.SpreadBy, MinDomains: policy.MinDomains, Hard: policy.Placement == root.PlacementHard,
		Min: least, Avoid: c.listAvoided(id.Range),
	})
}

// avoidFor keeps a broker off a range for a while, as long as others can be had.
const avoidFor = 30 * time.Second

func (c *Coordinator) avoidBrokers(id storage.RangeID, brokers ...storage.BrokerID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, b := range brokers {
		if c.avoid[id] == nil {
			c.avoid[id] = map[storage.BrokerID]time.Time{}
		}
		c.avoid[id][b] = c.deps.Now().Add(avoidFor)
	}
}

func (c *Coordinator) listAvoided(id storage.RangeID) map[storage.BrokerID]bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	now, out := c.deps.Now(), map[storage.BrokerID]bool{}
	maps.DeleteFunc(c.avoid[id], func(_ storage.BrokerID, until time.Time) bool { return now.After(until) })
	for b := range c.avoid[id] {
		out[b] = true
	}
	if len(out) == 0 {
		delete(c.avoid, id)
	}
	return out
}

// chooseCreateTime is a creation time at which append times of the range can't fall: now, or the recorded time of the last seal, which is not
// before its last append; last, if given, is that of the segment being closed.
func (c *Coordinator) chooseCreateTime(t *metadata.Topic, r *metadata.Range, last storage.Time) storage.Time {
	return max(storage.Time(c.deps.Now().UnixNano()), last, findLastSealTime(t, r))
}

// findLastSealTime is when the last segment of a range was closed, or before it has one, of those that it follows.
func findLastSealTime(t *metadata.Topic, r *metadata.Range) (at storage.Time) {
	if n := len(r.Closed); n > 0 {
		return r.Closed[n-1].SealTime
	}
	for _, p := range r.Parents {
		if from := t.Range(p.Range); from != nil && len(from.Closed) > 0 { // one without is long ended, or never had a record
			at = max(at, from.Closed[len(from.Closed)-1].SealTime)
		}
	}
	return at
}

// buildOpenCommand is the command that opens the next segment of a range at base, on a set that is placed now, with the n and q that the policy means
// now. They are recorded with it and never looked up again. Errors: *placement.Shortage (storage.ErrUnavailable), storage.ErrPolicyUnresolved.
func (c *Coordinator) buildOpenCommand(t *metadata.Topic, r *metadata.Range, base storage.End, at storage.Time) (*metadata.OpenSegment, error) {
	policy, set, err := c.chooseNextReplicas(r)
	if err != nil {
		return nil, err
	}
	nonce, err := c.deps.ControlPlane.NewNonce()
	if err != nil {
		return nil, err
	}
	id := storage.SegmentID{Range: r.ID, Seq: r.NextSegment}
	h := segment.Header{ID: id, Topic: t.Name, Slice: r.Slice, Base: base.Next(), CreateTime: at}
	for _, p := range r.Parents {
		h.Lineage = append(h.Lineage, segment.Parent(p))
	}
	raw, err := h.Encode()
	if err != nil {
		return nil, err
	}
	return &metadata.OpenSegment{
		TopicName: t.Name, Topic: t.UID, Range: r.ID, Seq: id.Seq, Base: base.Next(), Nonce: nonce,
		Replicas: set, Quorum: policy.Quorum(), ReplicationFactor: policy.ReplicationFactor, PrimaryBoot: c.bootOf(set[0]), Header: raw, Time: at,
	}, nil
}

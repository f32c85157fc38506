package coordinator

import (
	"context"
	"fmt"
	"maps"
	"time"

	"github.com/malachilog/malachi/internal/core/balance"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/segment"
)

// chooseNextReplicas returns the policy of a range's next segment, and its placeSegment. Errors:
// *placement.Shortage (a storage.ErrUnavailable), and those of NextPolicy.
func (c *Coordinator) chooseNextReplicas(r *metadata.Range) (policy root.Policy, set []storage.BrokerID, err error) {
	if policy, err = c.NextPolicy(r); err != nil {
		return policy, nil, err
	}
	set, err = c.placeSegment(storage.SegmentID{Range: r.ID, Seq: r.NextSegment}, policy)
	return policy, set, err
}

// NextPolicy returns the policy for the next segment of a range. If the topic's policy does not
// exist, the settings of the last segment apply. Errors: storage.ErrPolicyUnresolved (there is no
// last segment), storage.ErrTopicNotFound.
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
		return root.Policy{}, fmt.Errorf("POLICY_UNRESOLVED: topic %s is bound to policy %s: %w",
			t.Name, t.Policy, storage.ErrPolicyUnresolved)
	}
	return policy.WithReplication(int(last.ReplicationFactor), int(last.Quorum)), nil
}

// refreshCache brings the cached root state and topic up to date.
func (c *Coordinator) refreshCache(ctx context.Context, t *metadata.Topic) error {
	_, err := c.deps.ControlPlane.ReadTopic(ctx, t.Name)
	if err == nil {
		_, err = c.deps.ControlPlane.ReadState(ctx)
	}
	return err
}

// findLastSegment returns the last segment of a range, or else of its nearest ancestor that has
// one.
func findLastSegment(t *metadata.Topic, r *metadata.Range) *metadata.Segment {
	seen := map[storage.RangeID]bool{r.ID: true} // splits and merges create many paths to one ancestor
	for next := []*metadata.Range{r}; len(next) > 0; next = next[1:] {
		if last := next[0].Last(); last != nil && last.State != metadata.SegmentFolded {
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

// placeSegment returns the replica set of a segment without regard to loads. The set that the
// segment gets is at least as healthy and as redundant.
func (c *Coordinator) placeSegment(id storage.SegmentID, policy root.Policy) ([]storage.BrokerID, error) {
	choice, err := c.hashSegment(id, policy)
	if err != nil {
		return nil, err
	}
	return choice.Unbalanced(), nil
}

// hashSegment places a segment by rendezvous hashing. All segments of a partition share one key, so
// that their primary is the broker that Kafka clients connect to.
func (c *Coordinator) hashSegment(id storage.SegmentID, policy root.Policy) (_ *balance.Choice, err error) {
	choice := &balance.Choice{
		Key: placement.KeyOfSegment(id), Brokers: c.deps.Brokers(), Rules: policy.PlacementRules(),
	}
	choice.Rules.Avoid = c.listAvoided(id.Range)
	if t, ok := c.deps.ControlPlane.CachedTopicByUID(id.Range.Topic); ok {
		if r := t.Range(id.Range); r != nil && t.Partitions.Count > 0 {
			choice.Key, choice.Primary = placement.KeyOfPartition(t.UID, r.Partition.Number), r.Leader
		} else if len(t.Owners()) > 1 {
			choice.Key = placement.KeyInRotation(id, choice.Brokers)
		}
	}
	choice.Hashed, err = placement.ChooseForWrites(choice.Key, choice.Brokers, policy.ReplicationFactor, choice.Rules)
	if err != nil {
		return nil, fmt.Errorf("place %s: %w", id, err)
	}
	return choice, nil
}

// avoidFor is how long placement prefers other brokers after one has failed a range.
const avoidFor = 30 * time.Second

// avoidance ends at a time, or when the broker restarts.
type avoidance struct {
	until time.Time
	boot  storage.Boot
}

func (c *Coordinator) avoidBrokers(id storage.RangeID, brokers ...storage.BrokerID) {
	c.noteChange(avoidFor)
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, b := range brokers {
		if c.avoid[id] == nil {
			c.avoid[id] = map[storage.BrokerID]avoidance{}
		}
		c.avoid[id][b] = avoidance{c.deps.Now().Add(avoidFor), c.bootOf(b)}
	}
}

func (c *Coordinator) avoidStopping(b storage.BrokerID) {
	c.noteChange(avoidFor)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stopping[b] = avoidance{c.deps.Now().Add(avoidFor), c.bootOf(b)}
}

func (c *Coordinator) listAvoided(id storage.RangeID) map[storage.BrokerID]bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	now, out := c.deps.Now(), map[storage.BrokerID]bool{}
	for _, avoided := range []map[storage.BrokerID]avoidance{c.avoid[id], c.stopping} {
		maps.DeleteFunc(avoided, func(b storage.BrokerID, a avoidance) bool {
			return now.After(a.until) || c.bootOf(b) != a.boot
		})
		for b := range avoided {
			out[b] = true
		}
	}
	if len(c.avoid[id]) == 0 {
		delete(c.avoid, id)
	}
	return out
}

// buildOpenCommand builds the command that opens the next segment of a range at base. The current
// replication factor and quorum are stored with the segment and fixed from then on. why is as in
// placeByLoad. Errors: those of chooseNextReplicas.
func (c *Coordinator) buildOpenCommand(
	t *metadata.Topic, r *metadata.Range, base storage.End, at storage.Time, why replication.Reason,
) (*metadata.OpenSegment, error) {
	policy, err := c.NextPolicy(r)
	if err != nil {
		return nil, err
	}
	id := storage.SegmentID{Range: r.ID, Seq: r.NextSegment}
	choice, err := c.hashSegment(id, policy)
	if err != nil {
		return nil, err
	}
	set := c.placeByLoad(t, r, choice, why)
	nonce, err := c.deps.ControlPlane.NewNonce()
	if err != nil {
		return nil, err
	}
	h := segment.Header{ID: id, Topic: t.Name, Slice: r.Slice, Base: base.Next(), CreateTime: at, IndexesTimes: true}
	for _, p := range r.Parents {
		h.Lineage = append(h.Lineage, segment.Parent(p))
	}
	raw, err := h.Encode()
	if err != nil {
		return nil, err
	}
	return &metadata.OpenSegment{
		TopicName:         t.Name,
		Topic:             t.UID,
		Range:             r.ID,
		Seq:               id.Seq,
		Base:              base.Next(),
		Nonce:             nonce,
		Replicas:          set,
		Quorum:            policy.Quorum(),
		ReplicationFactor: policy.ReplicationFactor,
		PrimaryBoot:       c.bootOf(set[0]),
		Header:            raw,
		Time:              at,
		Leader:            chooseRecordedLeader(t, r, choice, set[0]),
	}, nil
}

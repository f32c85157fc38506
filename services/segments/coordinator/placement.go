package coordinator

import (
	"context"
	"fmt"
	"maps"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment"
)

// chooseNextReplicas returns the policy and replica set for the next segment of a range. Errors:
// *placement.Shortage (a storage.ErrUnavailable), and those of NextPolicy.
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

func (c *Coordinator) placeSegment(id storage.SegmentID, policy root.Policy) ([]storage.BrokerID, error) {
	rules := policy.PlacementRules()
	rules.Avoid = c.listAvoided(id.Range)
	return placement.ChooseForWrites(c.chooseKey(id), c.deps.Brokers(), policy.ReplicationFactor, rules)
}

// chooseKey returns the placement key of a segment. All segments of a partition share one, so that
// their primary is the broker that Kafka clients connect to.
func (c *Coordinator) chooseKey(id storage.SegmentID) uint64 {
	t, ok := c.deps.ControlPlane.CachedTopicByUID(id.Range.Topic)
	if ok && t.Partitions.Count > 0 {
		if r := t.Range(id.Range); r != nil {
			return placement.KeyOfPartition(t.UID, r.Partition.Number)
		}
	}
	if ok && len(t.Owners()) > 1 {
		return placement.KeyInRotation(id, c.deps.Brokers())
	}
	return placement.KeyOfSegment(id)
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
// replication factor and quorum are stored with the segment and fixed from then on. Errors: those
// of chooseNextReplicas.
func (c *Coordinator) buildOpenCommand(
	t *metadata.Topic, r *metadata.Range, base storage.End, at storage.Time,
) (*metadata.OpenSegment, error) {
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
	h.IndexesTimes = c.deps.ControlPlane.CachedState().Level >= storage.LevelTimeIndex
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
	}, nil
}

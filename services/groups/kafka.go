package groups

import (
	"cmp"
	"context"
	"crypto/sha256"
	"iter"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// membersError is group.ErrMembers without its advice to use force.
type membersError string

func (e membersError) Error() string { return string(e) }

func (membersError) Unwrap() error { return group.ErrMembers }

// present yields each group for display, with its index, in any order. It parses the members of a
// Kafka group once for all of its topics.
func (s *Service) present(groups []controlplane.NamedGroup) iter.Seq2[int, *group.Group] {
	return func(yield func(int, *group.Group) bool) {
		indexes, topics := map[string][]int{}, map[string][]string{} // by the name of a Kafka group
		for i, g := range groups {
			if g.IsKafka() {
				indexes[g.Name], topics[g.Name] = append(indexes[g.Name], i), append(topics[g.Name], g.Topic.Name)
			} else if !yield(i, g.Group) {
				return
			}
		}
		for name := range indexes {
			record := s.deps.Records.CachedKafkaGroup(name)
			consumers := record.MapConsumers(topics[name]...)
			for _, i := range indexes[name] {
				if g := groups[i]; !yield(i, presentKafka(g.Topic, g.Group, record, consumers[g.Topic.Name])) {
					return
				}
			}
		}
	}
}

// presentKafka gives a Kafka group the members of its last rebalance, and a position for each
// partition that it reads, at the start if it has no commit there. The positions need not form a
// frontier.
func presentKafka(
	t *metadata.Topic, g *group.Group, record membership.Record, consumers []classic.Consumer,
) *group.Group {
	shown := *g
	shown.Generation = uint64(record.Generation)
	owners := map[int32]group.MemberID{}
	for _, c := range consumers {
		sum := sha256.Sum256(append(t.UID[:], c.ID...)) // progress is tracked by ID, and per topic
		m := group.Member{
			ID: group.MemberID(sum[:]), Name: strings.ToValidUTF8(cmp.Or(c.Instance, c.ID), "?"),
			SessionMS: uint32(c.SessionMS),
		}
		shown.Members = append(shown.Members, m)
		for _, number := range c.Partitions {
			owners[number] = m.ID
		}
	}
	// The lag must not drop while the members restart or rebalance, nor omit a new partition that
	// they have yet to notice.
	readsAll := record.Generation != 0
	var starts group.Offsets
	for number := range int32(t.Partitions.Count) {
		o := g.Offsets.Find(number)
		if o.Next < 0 && !readsAll && owners[number].IsZero() {
			continue
		}
		p := t.Partition(number)
		if o.Next < 0 {
			o.Next = p.Start()
		}
		starts = append(starts, o)
		r, at := p.Locate(o.Next)
		shown.Positions = append(shown.Positions, group.Position{
			Position: frontier.Position{Range: r.ID, Slice: r.Slice, Offset: at}, Owner: owners[number],
		})
	}
	if len(starts) > 0 { // without offsets, it would look like a native group
		shown.Offsets = starts
	}
	return &shown
}

// measureGroup measures the lag of a result of present. In a Kafka group, the range of a position
// stands for its whole partition.
func measureGroup(t *metadata.Topic, g *group.Group, ends wire.Ends) *lagReport {
	if !g.IsKafka() {
		return measureLag(t, committedFrontier(t, g), ends)
	}
	if t.Partitions.Count == 0 { // the offsets have no meaning in an elastic topic
		return &lagReport{total: fetch.Backlog{Incomplete: true}}
	}
	lag := measureRanges(t, ends, func(r *metadata.Range) (storage.Offset, bool) {
		return t.FindUncommitted(r, g.Offsets)
	})
	lag.at = committedFrontier(t, g)
	for _, p := range lag.at.Positions {
		var sum fetch.Backlog
		for _, r := range t.Partition(t.Range(p.Range).Partition.Number) {
			addBacklog(&sum, lag.ranges[r.ID])
		}
		lag.ranges[p.Range] = sum
	}
	// An offset can be past the end, where measureAge could not read.
	lag.at.Positions = slices.DeleteFunc(lag.at.Positions, func(p frontier.Position) bool {
		return lag.ranges[p.Range].Records == 0
	})
	return lag
}

// awaitsKafka reports whether g, which may be nil, is no Kafka group yet, but gives Kafka consumers
// their offsets.
func awaitsKafka(t *metadata.Topic, g *group.Group) bool {
	return g.IsUnjoined() && t.Partitions.Count > 0
}

// checkStopped fails if a Kafka group has consumers of the topic.
func (s *Service) checkStopped(ctx context.Context, topic, name string) error {
	record, err := s.deps.Records.ReadKafkaGroup(ctx, name)
	if err == nil && len(record.ListConsumers(topic)) > 0 {
		return membersError("group " + name + " has Kafka consumers, which cannot be evicted: stop them first")
	}
	return err
}

// planKafkaReset is planReset for a Kafka group.
func (s *Service) planKafkaReset(
	ctx context.Context, t *metadata.Topic, f frontier.Frontier, req *v1.ResetGroupRequest,
) (change group.Change, lag *lagReport, err error) {
	if t.Partitions.Count == 0 {
		return change, nil, group.ErrOtherKind
	}
	change = group.Change{Kind: group.Store, Offsets: t.OffsetsAt(f)}
	lag = measureGroup(t, &group.Group{Offsets: change.Offsets}, s.deps.Fetch.ReadEnds(ctx, t))
	if !req.GetDryRun() {
		err = s.checkStopped(ctx, t.Name, req.GetGroup())
	}
	return change, lag, err
}

// resolveOffsets checks the offsets of a reset, and returns their topic.
func (s *Service) resolveOffsets(
	ctx context.Context, topic string, all []partition.Cursor,
) (first *metadata.Topic, offsets group.Offsets, _ error) {
	for _, to := range all {
		t, err := s.deps.Fetch.ResolvePartition(ctx, topic, to)
		if err != nil {
			return nil, nil, err
		}
		// Its consumers would continue elsewhere. The offset may be of a deleted topic with this
		// name.
		if start := t.Partition(to.Number).Start(); to.Offset < start {
			return nil, nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
				"%s is before the start of its partition, which is %d@%d", to, to.Number, start)
		}
		first = cmp.Or(first, t) // the change fails if that topic was deleted meanwhile
		offsets = append(offsets, group.Offset{Partition: to.Number, Next: to.Offset})
	}
	return first, offsets, nil
}

// resetPartitions is ResetGroup for some offsets of a Kafka group.
func (s *Service) resetPartitions(
	ctx context.Context, req *v1.ResetGroupRequest, to []partition.Cursor,
) (*v1.ResetGroupResponse, error) {
	t, offsets, err := s.resolveOffsets(ctx, req.GetTopic(), to)
	if err != nil {
		return nil, err
	}
	_, g, err := s.deps.Records.ReadGroup(ctx, t.Name, req.GetGroup())
	switch {
	case err != nil:
	case g == nil || awaitsKafka(t, g): // the names of Kafka groups are cluster-wide
		err = admission.From(ctx).Require(ctx, access.Need{
			Actions: []access.Action{access.Group, access.GroupRead}, Name: access.EscapeGroup(req.GetGroup()),
		})
	case !g.IsKafka():
		err = rpc.Fail(v1.Reason_CONFLICT, nil, "group %.250q is a native group, which has no Kafka offsets: "+
			"reset it to a time or a cursor", req.GetGroup())
	}
	if err == nil && !req.GetDryRun() {
		err = s.checkStopped(ctx, t.Name, req.GetGroup())
	}
	if err != nil {
		return nil, err
	}
	change := group.Change{Kind: group.Store, Offsets: offsets}
	if g, err = group.Apply(t.ShowToKafka(g), &change, metadata.Lineage{Topic: t}); err != nil {
		return nil, err
	}
	record := s.deps.Records.CachedKafkaGroup(req.GetGroup())
	shown := presentKafka(t, g, record, record.ListConsumers(t.Name))
	lag := measureGroup(t, shown, s.deps.Fetch.ReadEnds(ctx, t)).total
	out := &v1.ResetGroupResponse{Cursor: req.GetCursor(), Lag: encodeLag(lag), Expired: lag.Expired}
	return out, s.applyReset(ctx, t, req, change, out)
}

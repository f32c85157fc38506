package groups

import (
	"context"
	"errors"
	"fmt"
	"math/bits"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func encodeTime(t storage.Time) *timestamppb.Timestamp {
	if t == 0 {
		return nil
	}
	return timestamppb.New(time.Unix(0, int64(t)))
}

// committedFrontier returns the group's committed position as a frontier.
func committedFrontier(t *metadata.Topic, g *group.Group) frontier.Frontier {
	f := group.SelectPositions(g, func(*group.Position) bool { return true })
	f.Topic = t.UID
	return f
}

// DescribeGroup returns a group's members, positions and lag.
func (s *Service) DescribeGroup(ctx context.Context, req *v1.DescribeGroupRequest) (*v1.DescribeGroupResponse, error) {
	t, g, err := s.deps.Records.ReadGroup(ctx, req.GetTopic(), req.GetGroup())
	if err == nil && g == nil {
		g, err = s.findUncommitted(ctx, t, req.GetGroup())
	}
	if err == nil && g == nil {
		err = groupNotFoundError(req.GetTopic(), req.GetGroup())
	}
	if err != nil {
		return nil, err
	}
	committed := g.Offsets
	var consumers []classic.Consumer // in the order of g.Members
	if g.IsKafka() {
		record := s.deps.Records.CachedKafkaGroup(req.GetGroup())
		consumers = record.ListConsumers(t.Name)
		g = presentKafka(t, g, record, consumers)
	}
	out := &v1.DescribeGroupResponse{
		Topic:      t.Name,
		Group:      req.GetGroup(),
		Generation: g.Generation,
		Version:    g.Version,
		CommitTime: encodeTime(g.Committed),
		Kafka:      g.IsKafka(),
		IdleAdvice: adviseIdle(t, g),
	}
	if f := committedFrontier(t, g); !g.IsKafka() {
		if out.Cursor, err = f.Token(); err != nil {
			return nil, err
		}
	}
	lag := measureGroup(t, g, s.deps.Fetch.ReadEnds(ctx, t))
	out.Lag = encodeLag(lag.total)
	out.Expired = lag.total.Expired
	if !lag.total.Incomplete {
		if age, err := s.measureAge(ctx, t, lag); err == nil {
			out.LagMs = new(age.Milliseconds())
			out.StuckRange = lag.findStuck(age, len(g.Members))
		}
	}
	stalls := s.measureStalls(t.UID, g, lag)
	has := map[group.MemberID]int32{}
	for _, p := range g.Positions {
		info := &v1.GroupPositionInfo{
			Range:      p.Range.String(),
			Slice:      keySlice(p.Slice),
			Offset:     uint64(p.Offset),
			Member:     p.Owner.String(),
			NextMember: p.Next.String(),
		}
		if g.IsKafka() {
			o := committed.Find(t.Range(p.Range).Partition.Number)
			info.KafkaPartition, info.KafkaOffset = &o.Partition, &o.Next
		}
		info.Lag = encodeLag(lag.ranges[p.Range])
		info.Expired = lag.ranges[p.Range].Expired
		if to := p.Next; !to.IsZero() {
			has[to]++
		} else {
			has[p.Owner]++
		}
		out.Positions = append(out.Positions, info)
	}
	for _, m := range g.Members {
		out.Members = append(out.Members, &v1.GroupMemberInfo{
			Member: m.ID.String(), Name: m.Name, SessionMs: int32(m.SessionMS), Ranges: has[m.ID],
			StalledMs: stalls[m.ID].Milliseconds(),
		})
	}
	for i, c := range consumers {
		out.Members[i].Host = strings.TrimPrefix(c.Host, "/") // Kafka's form is that of Java's InetAddress
	}
	return out, nil
}

// adviseIdle says why members of a native group have no range, and what to do. A member of a Kafka
// group can be busy with another topic.
func adviseIdle(t *metadata.Topic, g *group.Group) string {
	members := len(g.Members)
	if g.IsKafka() || members <= len(g.Positions) {
		return ""
	}
	cause := fmt.Sprintf("only %d of %d members can work, because each range has one owner", len(g.Positions), members)
	const otherwise = "or run fewer members with a higher concurrency"
	switch {
	case len(t.Owners()) >= members:
		return cause + ": the others start when the group has finished the records from before the topic got more ranges"
	case t.Partitions.Count > 0:
		return fmt.Sprintf("%s: if a consumer may read a key's later records first, add partitions with "+
			"`malachi topic update %s --kafka-partitions %d --accept %s`, %s",
			cause, t.Name, members, consent.MovedKeys, otherwise)
	}
	ranges := 1 << bits.Len(uint(members-1)) // a power of two
	const automatic = "With the policy setting split_for_consumers, ranges also split when the group falls behind"
	return fmt.Sprintf("%s: add permanent ranges for new records with `malachi topic update %s --ranges %d`, %s. %s",
		cause, t.Name, ranges, otherwise, automatic)
}

// ResetGroup sets a group's position, creating the group if needed.
func (s *Service) ResetGroup(ctx context.Context, req *v1.ResetGroupRequest) (*v1.ResetGroupResponse, error) {
	if req.GetSkip() != "" {
		return s.skipRecord(ctx, req)
	}
	if req.GetStart() == nil && req.GetCursor() == "" {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"no position to reset the group to: send `start`, `cursor` or `skip`")
	}
	if to, err := parseOffsets(req.GetCursor()); err != nil {
		return nil, err
	} else if to != nil {
		return s.resetPartitions(ctx, req, to)
	}
	// ResolveStart accepts a cursor on cached metadata. This read refreshes the cache.
	if metadata.ValidTopicName(req.GetTopic()) == nil {
		if _, _, err := s.deps.Records.ReadGroup(ctx, req.GetTopic(), req.GetGroup()); err != nil {
			return nil, err
		}
	}
	t, f, err := s.deps.Fetch.ResolveStart(ctx, req.GetTopic(), req.GetCursor(), req.GetStart())
	if err != nil {
		return nil, err
	}
	if (metadata.Lineage{Topic: t}).MayMissDelete(&f) { // its members would get no gap
		return nil, rpc.Fail(v1.Reason_DATA_TRIMMED, nil, "compaction removed tombstones that this cursor had not "+
			"reached: discard the consumers' state, and reset the group to `earliest`")
	}
	out := &v1.ResetGroupResponse{}
	if out.Cursor, err = f.Token(); err != nil {
		return nil, err
	}
	// An unavailable range must not keep an operator from resetting a group.
	if err := s.deps.Fetch.CheckOffsets(ctx, t, f); errors.Is(err, storage.ErrBeyondEnd) {
		return nil, err
	}
	change, lag, err := s.planReset(ctx, t, f, req)
	if err != nil {
		return nil, err
	}
	out.Lag = encodeLag(lag.total)
	out.Expired = lag.total.Expired
	return out, s.applyReset(ctx, t, req, change, out)
}

// applyReset makes a change and sets out.UndoCommand, unless the request is a dry run.
func (s *Service) applyReset(
	ctx context.Context, t *metadata.Topic, req *v1.ResetGroupRequest, c group.Change, out *v1.ResetGroupResponse,
) error {
	if req.GetDryRun() {
		return nil
	}
	if c.Kind == group.Store {
		if err := s.AwaitOffsets(ctx, t, req.GetGroup()); err != nil {
			return err
		}
	}
	// This read sees the offsets of the transactions that were awaited.
	now, previous, err := s.deps.Records.ReadGroup(ctx, t.Name, req.GetGroup())
	if err != nil {
		return err
	}
	out.UndoCommand = formatUndo(now, req.GetGroup(), previous, c)
	_, err = s.deps.Records.ChangeGroup(ctx, metadata.GroupChange{
		TopicName: t.Name, Topic: t.UID, Group: req.GetGroup(), Change: c,
		Owner: metadata.OwnerOf(admission.From(ctx).User()),
	})
	s.logUndo(ctx, t.Name, req.GetGroup(), out.GetUndoCommand(), err)
	if err != nil {
		return fmt.Errorf("reset group %.250q: %w", req.GetGroup(), err)
	}
	return nil
}

// planReset returns the change that moves a group to f, and the lag afterwards.
func (s *Service) planReset(
	ctx context.Context, t *metadata.Topic, f frontier.Frontier, req *v1.ResetGroupRequest,
) (group.Change, *lagReport, error) {
	switch g := s.deps.Records.CachedGroup(metadata.GroupID{Topic: t.UID, Name: req.GetGroup()}); {
	case g.IsKafka():
		return s.planKafkaReset(ctx, t, f, req)
	case g == nil || g.IsUnjoined():
		if err := s.checkUnassigned(ctx, t, req.GetGroup(), req.GetForce()); err != nil {
			return group.Change{}, nil, err
		}
	}
	lag := measureLag(t, f, s.deps.Fetch.ReadEnds(ctx, t))
	return group.Change{Kind: group.Reset, Start: f.Positions, Force: req.GetForce()}, lag, nil
}

// DeleteGroup deletes a group and its position.
func (s *Service) DeleteGroup(ctx context.Context, req *v1.DeleteGroupRequest) (*v1.DeleteGroupResponse, error) {
	t, g, err := s.deps.Records.ReadGroup(ctx, req.GetTopic(), req.GetGroup())
	isKafka := g.IsKafka() || awaitsKafka(t, g)
	if isKafka && !req.GetForce() {
		err = s.checkStopped(ctx, t.Name, req.GetGroup())
	} else if err == nil && g == nil {
		err = s.explainUncommitted(ctx, t, req.GetGroup())
	}
	// A transaction in progress could store offsets for the group after its deletion, so wait for
	// it.
	if err == nil && isKafka {
		err = s.AwaitOffsets(ctx, t, req.GetGroup())
	}
	if err != nil {
		return nil, err
	}
	previous := g
	// Read the group again, with the offsets that those transactions have stored.
	if isKafka {
		if _, previous, err = s.deps.Records.ReadGroup(ctx, t.Name, req.GetGroup()); err != nil {
			return nil, err
		}
	}
	undo := formatUndo(t, req.GetGroup(), previous, group.Change{Kind: group.Delete})
	_, err = s.deps.Records.ChangeGroup(ctx, metadata.GroupChange{
		TopicName: t.Name,
		Topic:     t.UID,
		Group:     req.GetGroup(),
		Change:    group.Change{Kind: group.Delete, Force: req.GetForce()},
	})
	if g != nil && errors.Is(err, group.ErrNoGroup) {
		err = nil // a command that is applied twice finds no group the second time
	}
	s.logUndo(ctx, t.Name, req.GetGroup(), undo, err)
	if err != nil {
		return nil, fmt.Errorf("delete group %.250q: %w", req.GetGroup(), err)
	}
	return &v1.DeleteGroupResponse{UndoCommand: undo, Cursor: formatPosition(t, previous)}, nil
}

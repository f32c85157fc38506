package mirrors

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

const (
	// pagePartitions ends a page of mirrors early.
	pagePartitions = 4096
	maxMovedGroups = 100
	pageKind       = "m:"
)

func now() storage.Time { return storage.Time(time.Now().UnixNano()) }

// measureAge is never negative, although the time can come from another broker's clock.
func measureAge(t storage.Time) time.Duration { return time.Duration(max(now()-t, 0)) }

// ReportMirror stores what a copier knows of the source, or the gaps that an operator accepts.
func (s *Service) ReportMirror(ctx context.Context, req *v1.ReportMirrorRequest) (*v1.ReportMirrorResponse, error) {
	arrived := now()
	t, err := s.readCopying(ctx, req.GetTopic(), req.GetUid())
	if err != nil {
		return nil, err
	}
	accepts := len(req.GetAcceptedGaps()) > 0
	if accepts && len(req.GetReports()) > 0 {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "set either reports or accepted_gaps")
	}
	reports, err := parseReports(t, slices.Concat(req.GetReports(), req.GetAcceptedGaps()), arrived)
	if err != nil {
		return nil, err
	}
	change, stored := group.Change{Kind: group.Store}, s.findReports(t)
	if accepts {
		change.Kind = group.Checkpoint
	}
	for _, r := range reports {
		previous, isReported := mirror.FindReport(stored, r.Partition)
		if accepts {
			accepted := mirror.FindAcceptance(stored, r.Partition).Extend(r, previous, arrived)
			change.Offsets = append(change.Offsets, accepted.ToOffset(r.Partition))
			continue
		}
		r.SettingsRead = arrived - storage.Time(max(req.GetSettingsAge().AsDuration(), 0))
		change.Offsets = append(change.Offsets, r.After(previous, isReported).ToOffset())
	}
	if err := s.changeGroup(ctx, t, mirror.ReportGroup, change); err != nil {
		return nil, err
	}
	return &v1.ReportMirrorResponse{}, nil
}

func parseReports(t *metadata.Topic, sent []*v1.MirrorReport, arrived storage.Time) (all []mirror.Report, _ error) {
	if n := len(sent); n < 1 || n > t.Partitions.Count {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%d reports: want 1 to %d", n, t.Partitions.Count)
	}
	for _, r := range sent {
		lag := storage.Time(r.GetLag().AsDuration())
		hasPartition := r.GetPartition() >= 0 && int(r.GetPartition()) < t.Partitions.Count
		if !hasPartition || min(r.GetSourceEndOffset(), r.GetStopOffset(), int64(r.GetStop()), int64(lag)) < 0 {
			return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
				"the report of partition %d names no partition, or has a negative value", r.GetPartition())
		}
		all = append(all, mirror.Report{
			Partition: r.GetPartition(), SourceEnd: r.GetSourceEndOffset(), CaughtUp: max(arrived-lag, 0),
			Stop: r.GetStop(), StopOffset: r.GetStopOffset(), IsFirstCopy: r.GetFirstCopy(),
			HasClamped: r.GetClampedTimestamps(),
		})
	}
	return all, nil
}

// ListMirrors lists mirrors by name.
func (s *Service) ListMirrors(ctx context.Context, req *v1.ListMirrorsRequest) (*v1.ListMirrorsResponse, error) {
	topics, more, err := s.selectMirrors(ctx, req)
	if err != nil {
		return nil, err
	}
	partitions := 0
	for i, t := range topics {
		if partitions >= pagePartitions {
			topics, more = topics[:i], true
			break
		}
		partitions += t.Partitions.Count
	}
	out, ends := &v1.ListMirrorsResponse{}, s.deps.ReadEnds(ctx, topics...)
	for _, t := range topics {
		out.Mirrors = append(out.Mirrors, s.describe(ctx, t, ends))
	}
	if more && len(topics) > 0 {
		out.NextPageToken = rpc.PageToken(pageKind, topics[len(topics)-1].Name)
	}
	return out, nil
}

// selectMirrors is a linearizable read, after which the cached groups are current too.
func (s *Service) selectMirrors(
	ctx context.Context, req *v1.ListMirrorsRequest,
) (topics []*metadata.Topic, more bool, _ error) {
	size, after, err := rpc.Page(req.GetPage(), pageKind)
	if err != nil {
		return nil, false, err
	}
	if name := req.GetTopic(); name != "" {
		if err := checkName(name); err != nil {
			return nil, false, err
		}
		t, err := s.cp.ReadTopic(ctx, name)
		if err != nil || t.Partitions.Mirror == (partition.Mirror{}) {
			return nil, false, err
		}
		return []*metadata.Topic{t}, false, nil
	}
	isVisible := admission.ListFilter(ctx)
	topics, more, err = s.cp.ListTopics(ctx, "", after, size, func(name string) bool {
		t, isCached := s.cp.CachedTopic(name)
		return isCached && t.Partitions.Mirror != partition.Mirror{} && isVisible(name, "")
	})
	if err != nil {
		return nil, false, fmt.Errorf("list mirrors: %w", err)
	}
	return topics, more, nil
}

func (s *Service) findReports(t *metadata.Topic) *group.Group {
	return s.cp.CachedGroup(metadata.GroupID{Topic: t.UID, Name: mirror.ReportGroup})
}

func (s *Service) describe(ctx context.Context, t *metadata.Topic, ends wire.Ends) *v1.Mirror {
	out := &v1.Mirror{
		Topic: t.Name, Uid: t.UID.String(), Origin: rpc.MirrorTo(t.Partitions.Mirror),
		Age: durationpb.New(measureAge(t.CreateTime)),
	}
	var reports *group.Group
	if t.Partitions.Mirror.State == partition.Copying {
		reports = s.findReports(t)
	}
	if reports != nil && reports.Copied {
		out.ReportAge = durationpb.New(measureAge(reports.Committed))
	}
	for number := range int32(t.Partitions.Count) {
		p := t.Partition(number)
		described := &v1.MirrorPartition{Partition: number, StartOffset: p.Start(), EndOffset: findEnd(p, ends)}
		if r, isReported := mirror.FindReport(reports, number); isReported {
			described.Report = &v1.MirrorReport{
				Partition: number, SourceEndOffset: r.SourceEnd, Lag: durationpb.New(measureAge(r.CaughtUp)),
				Stop: r.Stop, StopOffset: r.StopOffset, FirstCopy: r.IsFirstCopy, ClampedTimestamps: r.HasClamped,
				StopText: mirror.ExplainStop(t.Name, number, r.Stop, r.StopOffset),
			}
		}
		accepted := mirror.FindAcceptance(reports, number)
		described.AcceptedStartOffset = accepted.Start
		if accepted.LagTime != 0 {
			described.AcceptedLagAge = durationpb.New(measureAge(accepted.LagTime))
		}
		out.Partitions = append(out.Partitions, described)
	}
	if !t.IsMirror() && !t.HasCopiedHead() {
		out.CopiedEndOffsets = listCopiedEnds(t)
		out.LateEndOffsets, out.LateClaimOffsets = s.listLate(t, out.CopiedEndOffsets)
		out.SourceLost = hasLostSource(t)
	}
	toSeeGroups := access.Need{Actions: []access.Action{access.View, access.Manage}, Name: t.Name}
	if admission.From(ctx).Permits(toSeeGroups) {
		out.MovedGroups = s.listMovedGroups(t)
	}
	return out
}

// findEnd returns the committed end of a partition, or nil if its primary has not responded. A
// deposed primary can only report too low an end, at which a copier's batch is refused.
func findEnd(p metadata.Partition, ends wire.Ends) *int64 {
	head := p.Head()
	if head.Open == nil {
		return new(p.SealedEnd())
	}
	end, isKnown := ends[head.Open.ID]
	if !isKnown || end.Err != nil {
		return nil
	}
	return new(head.Partition.OffsetOf(end.Committed.Next()))
}

func (s *Service) listMovedGroups(t *metadata.Topic) (names []string) {
	for _, g := range s.cp.CachedGroupsOf(t.UID) {
		if g.IsKafka() && !g.Copied && len(names) < maxMovedGroups {
			names = append(names, g.Name)
		}
	}
	return names
}

// Lag is the state of one mirror, for the metrics.
type Lag struct {
	Topic string
	// Age is that of the oldest report of a partition that had caught up. It also grows while no
	// copier runs.
	Age     time.Duration
	Stopped int // partitions
}

// ListLags returns the mirrors that this broker coordinates, from its cache.
func (s *Service) ListLags() (all []Lag) {
	for _, vnode := range s.cp.Vnodes() {
		if !s.cp.Leader(vnode) {
			continue
		}
		for _, t := range s.cp.CachedTopics(vnode) {
			if t.IsMirror() {
				all = append(all, measureLag(t, s.findReports(t)))
			}
		}
	}
	return all
}

func measureLag(t *metadata.Topic, reports *group.Group) Lag {
	lag := Lag{Topic: t.Name}
	for number := range int32(t.Partitions.Count) {
		r, isReported := mirror.FindReport(reports, number)
		if !isReported {
			r.CaughtUp = t.CreateTime
		}
		lag.Age = max(lag.Age, measureAge(r.CaughtUp))
		if r.Stop != v1.MirrorReport_STOP_UNSPECIFIED || t.Partitions.Mirror.State == partition.Interrupted {
			lag.Stopped++
		}
	}
	return lag
}

package mirrors

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// CopyGroups stores or deletes the offsets of the source's groups, or stores their checkpoints.
func (s *Service) CopyGroups(ctx context.Context, req *v1.CopyGroupsRequest) (*v1.CopyGroupsResponse, error) {
	groups := req.GetGroups()
	if len(groups) > maxGroups {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%d groups: send at most %d", len(groups), maxGroups)
	}
	t, err := s.readTopic(ctx, req.GetTopic(), req.GetUid()) // also makes the cached groups current
	if err != nil {
		return nil, err
	}
	// Before the promotion, offsets are not limited to the mirror's end: a consumer that moves
	// early waits there, and repeats nothing.
	var ends []int64
	followsPromotion := req.GetAfterPromotion() && t.Partitions.Mirror.State == partition.Promoted
	switch {
	case followsPromotion && hasLostSource(t):
		// The output of the source's newer commits is not here, and a rewind must last (INV-B31).
		err = fmt.Errorf("topic %s was promoted with --source-lost, so the source's offsets could skip work: "+
			"use `malachi group reset`: %w", t.Name, storage.ErrConflict)
	case followsPromotion:
		ends, err = requireCopiedEnds(t)
	case t.ExplainNotCopying() != "":
		err = fmt.Errorf("%s: %w", t.ExplainNotCopying(), storage.ErrConflict)
	}
	if err != nil {
		return nil, err
	}
	errs := make([]error, len(groups))
	each.Run(len(groups), concurrency, func(i int) { errs[i] = s.copyGroup(ctx, t, groups[i], ends) })
	out := &v1.CopyGroupsResponse{Errors: map[string]*v1.ProduceError{}}
	for i, err := range errs {
		if err != nil {
			out.Errors[groups[i].GetGroup()] = describeError(err)
		}
	}
	return out, nil
}

func parseOffsets(copied []*v1.CopiedOffset) (all group.Offsets) {
	for _, p := range copied {
		o := group.Offset{Partition: p.GetPartition(), Next: p.GetOffset(), Metadata: string(p.GetMetadata())}
		all = append(all, o)
	}
	return all
}

func dropStored(offsets, stored group.Offsets) group.Offsets {
	return slices.DeleteFunc(offsets, func(o group.Offset) bool { return stored.Find(o.Partition) == o })
}

// copyGroup deletes a group, or stores the offsets that differ.
func (s *Service) copyGroup(ctx context.Context, t *metadata.Topic, g *v1.CopiedGroup, ends []int64) error {
	name := g.GetGroup()
	stored := s.cp.CachedGroup(metadata.GroupID{Topic: t.UID, Name: name})
	changed := mirror.LimitToCopy(parseOffsets(g.GetOffsets()), ends)
	if stored != nil {
		changed = dropStored(changed, stored.Offsets)
	}
	hasOffsets, hasCheckpoint := len(g.GetOffsets()) > 0, len(g.GetCheckpoint()) > 0
	isInvalid := func(o group.Offset) bool { return o.Partition < 0 || int(o.Partition) >= t.Partitions.Count }
	switch {
	case name == mirror.ReportGroup:
		return fmt.Errorf("group %s holds the mirror's own reports: %w", name, storage.ErrInvalid)
	case g.GetDeleted() && (hasOffsets || hasCheckpoint), hasOffsets && hasCheckpoint:
		return fmt.Errorf("set only one of offsets, checkpoint and deleted: %w", storage.ErrInvalid)
	case stored != nil && !stored.Copied: // the state machine checks this again, atomically
		return group.ErrMoved
	case max(len(changed), len(g.GetCheckpoint())) > t.Partitions.Count, slices.ContainsFunc(changed, isInvalid):
		return fmt.Errorf("topic %s has only %d partitions so far: %w", t.Name, t.Partitions.Count, storage.ErrInvalid)
	case len(changed) > 0:
		return s.moveGroup(ctx, t, name, group.Change{Kind: group.Store, Offsets: changed})
	case stored == nil:
		return nil
	case g.GetDeleted():
		return s.moveGroup(ctx, t, name, group.Change{Kind: group.Delete})
	}
	changed = dropStored(parseOffsets(g.GetCheckpoint()).LimitTo(stored.Offsets), stored.Checkpoint)
	if len(changed) == 0 {
		return nil
	}
	return s.changeGroup(ctx, t, name, group.Change{Kind: group.Checkpoint, Offsets: changed})
}

// moveGroup is changeGroup for a change of the offsets at which consumers resume.
func (s *Service) moveGroup(ctx context.Context, t *metadata.Topic, name string, change group.Change) error {
	// A member here has fetched the stored offset. If it restarts before its first commit, a newer
	// one would make it skip records, and so could the lack of one.
	members, err := s.cp.ReadKafkaGroup(ctx, name)
	if err != nil {
		return err
	}
	if members.CountMembers() > 0 {
		return rpc.Fail(v1.Reason_GROUP_HAS_MEMBERS, nil, "the group has members in this cluster: stop them first")
	}
	return s.changeGroup(ctx, t, name, change)
}

// changeGroup changes a copied group. It fails if the topic has been promoted since t was read.
func (s *Service) changeGroup(ctx context.Context, t *metadata.Topic, name string, change group.Change) error {
	change.Copies = true
	_, err := s.cp.ChangeGroup(ctx, metadata.GroupChange{
		TopicName: t.Name, Topic: t.UID, Group: name, Owner: metadata.OwnerOf(admission.From(ctx).User()),
		FollowsPromotion: t.Partitions.Mirror.State == partition.Promoted, Change: change,
	})
	if errors.Is(err, group.ErrNoGroup) { // a concurrent or repeated deletion
		return nil
	}
	return err
}

// limitCopiedGroups moves the copied groups that are past the copied ends back to those ends, where
// the topic's own records begin (INV-B31). It must follow a planned promotion, after which no
// copier can store a higher offset. A repeated call thus changes nothing. The cached groups must
// include the promotion.
func (s *Service) limitCopiedGroups(ctx context.Context, t *metadata.Topic, ends []int64) error {
	limits := slices.Clone(ends)
	for number := range limits { // below the log start, a consumer could reset itself to the end
		limits[number] = max(limits[number], t.Partition(int32(number)).Start())
	}
	groups := s.cp.CachedGroupsOf(t.UID)
	errs := make([]error, len(groups))
	each.Run(len(groups), concurrency, func(i int) {
		g := groups[i]
		if !g.Copied || g.Name == mirror.ReportGroup {
			return
		}
		change := group.Change{Kind: group.Store, Offsets: dropStored(mirror.LimitToCopy(g.Offsets, limits), g.Offsets)}
		for _, o := range change.Offsets { // a concurrent CopyGroups can store a lower offset, which must stay
			replaced := group.Offset{Partition: o.Partition, Next: g.Offsets.Find(o.Partition).Next}
			change.Replaced = append(change.Replaced, replaced)
		}
		if len(change.Offsets) == 0 {
			return
		}
		// Members are no obstacle, because a lower offset makes none of them skip a record. The
		// state machine refuses the change if the group has committed here meanwhile.
		if err := s.changeGroup(ctx, t, g.Name, change); err != nil {
			// The cause is not wrapped, because even a conflict ends with a repeated call.
			errs[i] = fmt.Errorf("topic %s is promoted, but group %s is still past the copied records (%s): "+
				"repeat the call before producers start: %w", t.Name, g.Name, describeError(err).GetMessage(),
				storage.ErrUnavailable)
		}
	})
	return cmp.Or(errs...)
}

// RewindMirrorGroups moves copied groups back to their checkpoints. It must follow the promotion,
// which keeps a running copier from moving them forward again.
func (s *Service) RewindMirrorGroups(
	ctx context.Context, req *v1.RewindMirrorGroupsRequest,
) (*v1.RewindMirrorGroupsResponse, error) {
	t, err := s.readTopic(ctx, req.GetTopic(), req.GetUid()) // also makes the cached groups current
	if err != nil {
		return nil, err
	}
	if err := checkPromoted(t); err != nil && !req.GetDryRun() {
		return nil, err
	}
	out := &v1.RewindMirrorGroupsResponse{CanRewind: true, OnlyToCheckpoints: req.GetOnlyToCheckpoints()}
	if !t.HasCopiedHead() && !hasLostSource(t) {
		return out, nil
	}
	var starts []int64
	for number := range int32(t.Partitions.Count) {
		starts = append(starts, t.Partition(number).Start())
	}
	var changes []group.Change
	for _, g := range s.cp.CachedGroupsOf(t.UID) {
		if r := g.PlanRewind(starts, req.GetOnlyToCheckpoints()); len(r.To) > 0 || r.LacksCheckpoint {
			changes = append(changes, group.Change{Kind: group.Store, Offsets: r.To})
			out.Groups = append(out.Groups,
				&v1.RewoundGroup{Group: g.Name, Offsets: r.Distance, LacksCheckpoint: r.LacksCheckpoint})
		}
	}
	if req.GetDryRun() {
		return out, nil
	}
	each.Run(len(changes), concurrency, func(i int) {
		if len(changes[i].Offsets) == 0 {
			return
		}
		if err := s.moveGroup(ctx, t, out.Groups[i].GetGroup(), changes[i]); err != nil {
			out.Groups[i].Error = describeError(err)
		}
	})
	return out, nil
}

package admin

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/admin/diagnosis"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
)

// Undeleter restores deleted topics. See restore.Undeleter.
type Undeleter interface {
	Grace() time.Duration
	PredictDeadline(*metadata.Topic) storage.Time
	FindBucket(*metadata.Topic) string
	ListDeleted(ctx context.Context, limit int, isWanted func(metadata.Deletion) bool) ([]restore.Deleted, error)
	EndDrain(ctx context.Context, name string, uid storage.TopicUID, want restore.Options) error
	Undelete(ctx context.Context, name string, uid storage.TopicUID, want restore.Options) (restore.Undeleted, error)
}

// DeleteTopic flushes and deletes a topic.
func (s *Service) DeleteTopic(ctx context.Context, req *v1.DeleteTopicRequest) (*v1.DeleteTopicResponse, error) {
	if err := validName(req.GetName()); err != nil {
		return nil, err
	}
	uid, err := parseOptionalUID(req.GetUid())
	if err != nil {
		return nil, err
	}
	if req.GetFlushTimeout().AsDuration() < 0 {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "flush_timeout is negative")
	}
	// No failure of the flush stops the deletion, which must be able to free a full disk.
	t, saved, whyNot := s.flushBeforeDeletion(ctx, req)
	if t == nil && s.shouldDrain(req, t) {
		t = s.rereadForDrain(ctx, req)
	}
	if err := ctx.Err(); err != nil { // the caller has given up, and the flush was cut short
		return nil, fmt.Errorf("delete topic %s: %w: %w", req.GetName(), storage.ErrUnavailable, err)
	}
	out := &v1.DeleteTopicResponse{Flushed: whyNot == "", NotFlushed: whyNot}
	if t != nil {
		uid = t.UID // another topic can have taken the name during the flush
		if deadline := s.deps.Undeleter.PredictDeadline(t); deadline != 0 {
			out.UndeleteDeadline = rpc.Timestamp(deadline)
		}
	}
	d := controlplane.TopicDelete{
		Name:          req.GetName(),
		UID:           uid,
		ExpectVersion: req.GetExpectMetaVersion(),
		Saved:         saved,
		Grace:         s.deps.Undeleter.Grace(),
		Drain:         s.shouldDrain(req, t),
	}
	if d.Drain && t != nil {
		d.DrainBucket = s.deps.Undeleter.FindBucket(t)
	}
	if d.Drain {
		out.DrainDeadline = timestamppb.New(time.Now().Add(metadata.Grace{Period: storage.Time(d.Grace)}.DrainLimit()))
	}
	if err := s.deps.ControlPlane.DeleteTopic(ctx, d); err != nil {
		return nil, err
	}
	s.deps.Logger.InfoContext(ctx, "topic deleted",
		"topic", d.Name, "uid", uid.String(), "flushed", out.GetFlushed(), "not_flushed", whyNot, "drains", d.Drain)
	return out, nil
}

// rereadForDrain returns the topic of a request, or nil. An election can outlast the flush's time
// limit, and a drain without the topic's bucket would depend on the policy.
func (s *Service) rereadForDrain(ctx context.Context, req *v1.DeleteTopicRequest) *metadata.Topic {
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}
	t, err := s.readTopicWithUID(ctx, req.GetName(), req.GetUid())
	if err != nil {
		return nil // the deletion reports a lasting failure
	}
	return t
}

// shouldDrain reports whether a deletion keeps the records until they are uploaded. t is nil if it
// could not be read. It then drains too, and the drain ends immediately if it is not tiered.
func (s *Service) shouldDrain(req *v1.DeleteTopicRequest, t *metadata.Topic) bool {
	if skipsFlush(req) {
		return false
	}
	return t == nil || s.deps.Undeleter.PredictDeadline(t) != 0
}

func skipsFlush(req *v1.DeleteTopicRequest) bool {
	return req.GetFlushTimeout() != nil && req.GetFlushTimeout().AsDuration() == 0
}

// flushBeforeDeletion returns the topic of a request, or nil if it cannot be read. It leaves all
// refusals to the deletion. whyNot is empty if the flush has finished.
func (s *Service) flushBeforeDeletion(
	ctx context.Context, req *v1.DeleteTopicRequest,
) (_ *metadata.Topic, _ metadata.Saved, whyNot string) {
	limit := controlplane.MaxDeletionFlush
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/2)
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	t, err := s.readTopicWithUID(ctx, req.GetName(), req.GetUid())
	if requested := req.GetFlushTimeout(); requested != nil { // it limits the flush, but not the read
		var stop context.CancelFunc
		ctx, stop = context.WithTimeout(ctx, requested.AsDuration())
		defer stop()
	}
	switch {
	case err != nil:
		return nil, metadata.SavedUnknown, "the topic's metadata was unavailable"
	case t.DeletionProtection:
		return t, metadata.SavedUnknown, "the topic was protected when the call began"
	case skipsFlush(req):
		whyNot = "the request left no time for it"
	case req.GetExpectMetaVersion() != 0:
		whyNot = "a flush would change the expected version"
	default:
		whyNot = s.deps.Tier.FlushBeforeDeletion(ctx, t)
	}
	if s.shouldDrain(req, t) {
		return t, metadata.SavedPart, whyNot // the end of the drain records what was saved
	}
	return t, s.deps.Tier.FindSaved(t), whyNot
}

// ListDeletedTopics lists the deletions that are recent enough for an undelete.
func (s *Service) ListDeletedTopics(
	ctx context.Context, req *v1.ListDeletedTopicsRequest,
) (*v1.ListDeletedTopicsResponse, error) {
	size, after, err := rpc.Page(req.GetPage(), "d:")
	if err != nil {
		return nil, err
	}
	// These keys sort like the list, because a space precedes all characters of a name.
	formatKey := func(d metadata.Deletion) string { return fmt.Sprintf("%s %020d %x", d.Name, d.Time, d.UID[:]) }
	found, err := s.deps.Undeleter.ListDeleted(ctx, size+1, func(d metadata.Deletion) bool {
		return strings.HasPrefix(d.Name, req.GetPrefix()) && formatKey(d) > after
	})
	if err != nil {
		return nil, fmt.Errorf("list deleted topics: %w", err)
	}
	out := &v1.ListDeletedTopicsResponse{}
	if len(found) > size {
		found = found[:size]
		out.NextPageToken = rpc.PageToken("d:", formatKey(found[size-1].Deletion))
	}
	for _, d := range found {
		listed := &v1.DeletedTopic{
			Name: d.Name, Uid: d.UID.String(), DeleteTime: rpc.Timestamp(d.Time),
			UndeleteDeadline: rpc.Timestamp(d.Deadline), UndeletedAs: d.UndeletedAs,
			DrainAbandoned: d.Drain.IsAbandoned(),
		}
		if d.Drain.IsRunning() {
			listed.DrainDeadline = rpc.Timestamp(d.Topic.DrainDeadline())
		}
		out.Topics = append(out.Topics, listed)
	}
	return out, nil
}

// listDrains returns the running drains from the cache. It visits no active topic.
func (s *Service) listDrains() (all []diagnosis.Drain) {
	for _, vnode := range s.deps.ControlPlane.Vnodes() {
		for _, t := range s.deps.ControlPlane.CachedDeleting(vnode) {
			if t.IsDraining() {
				all = append(all, diagnosis.Drain{Topic: t.Name, Started: t.DeleteTime, Deadline: t.DrainDeadline()})
			}
		}
	}
	return all
}

// UndeleteTopic restores a deleted topic.
func (s *Service) UndeleteTopic(ctx context.Context, req *v1.UndeleteTopicRequest) (*v1.UndeleteTopicResponse, error) {
	if err := cmp.Or(validName(req.GetName()), validName(cmp.Or(req.GetAs(), req.GetName()))); err != nil {
		return nil, err
	}
	uid, err := parseOptionalUID(req.GetUid())
	if err != nil {
		return nil, err
	}
	if req.GetEndDrain() && uid.IsZero() {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"ending a drain needs the topic's uid: `malachi topic list --deleted` shows it")
	}
	// The topic may have been restored, and deleted before it had adopted its source's objects.
	reads := &sourceLeases{all: &s.sources, closeIt: s.deps.Restore.CloseSource, done: map[string]func() error{}}
	defer func() {
		if err := reads.releaseAll(); err != nil {
			s.deps.Logger.WarnContext(ctx, "failed to close a bucket after an undelete", "error", err)
		}
	}()
	want := restore.Options{
		As:     req.GetAs(),
		Allow:  s.deps.Buckets.Allow,
		OnOpen: reads.acquireSource,
	}
	if req.GetEndDrain() {
		if err := s.deps.Undeleter.EndDrain(ctx, req.GetName(), uid, want); err != nil {
			return nil, flattenAllowError(fmt.Errorf("end the drain of topic %s: %w", req.GetName(), err))
		}
	}
	done, err := s.deps.Undeleter.Undelete(ctx, req.GetName(), uid, want)
	if err != nil {
		return nil, flattenAllowError(fmt.Errorf("undelete topic %s: %w", req.GetName(), err))
	}
	out := &v1.UndeleteTopicResponse{Topic: restorableToProto(done.Restorable), KafkaOffsetShift: done.OffsetShift}
	if done.Plan != nil {
		out.OldestUploadTime = rpc.Timestamp(done.Plan.FindOldestUpload())
	}
	return out, nil
}

// PurgeTopic deletes the objects of a deleted topic before its grace period has ended.
func (s *Service) PurgeTopic(ctx context.Context, req *v1.PurgeTopicRequest) (*v1.PurgeTopicResponse, error) {
	if err := validName(req.GetName()); err != nil {
		return nil, err
	}
	uid, err := parseOptionalUID(req.GetUid())
	if err != nil {
		return nil, err
	}
	if uid.IsZero() {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "set uid: `malachi topic list --deleted` shows it")
	}
	purged, err := s.deps.PurgeTopic(ctx, req.GetName(), uid)
	if err != nil {
		return nil, fmt.Errorf("purge topic %s: %w", req.GetName(), err)
	}
	out := &v1.PurgeTopicResponse{Objects: uint64(purged.Removed.Count), Bytes: uint64(purged.Removed.Bytes)}
	for _, d := range purged.Copies {
		out.RemainingCopies = append(out.RemainingCopies,
			&v1.DeletedTopic{Name: d.Name, Uid: d.UID.String(), DeleteTime: rpc.Timestamp(d.Time)})
	}
	return out, nil
}

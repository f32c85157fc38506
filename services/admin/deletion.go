package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/pause"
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
	if err := cmp.Or(validName(req.GetName()), consent.Validate(req.GetAccept())); err != nil {
		return nil, err
	}
	if req.GetFlushTimeout().AsDuration() < 0 {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "flush_timeout is negative")
	}
	t, err := s.readTopicWithUID(ctx, req.GetName(), req.GetUid())
	if err == nil && !t.DeletionProtection { // otherwise the deletion itself refuses
		err = s.checkDeletion(ctx, t, req.GetAccept())
	}
	if err == nil {
		err = s.awaitCommits(ctx, t, req)
	}
	var whyNot string
	if err == nil {
		// No failure of the flush stops the deletion, which must be able to free a full disk.
		whyNot = s.flushBeforeDeletion(ctx, t, req)
		err = s.awaitCommits(ctx, t, req) // those that were acknowledged during the flush
	}
	if err != nil && ctx.Err() == nil {
		return nil, fmt.Errorf("delete topic %s: %w", req.GetName(), err)
	}
	if err := ctx.Err(); err != nil { // the caller has given up, and the flush was cut short
		return nil, fmt.Errorf("delete topic %s: %w: %w", req.GetName(), storage.ErrUnavailable, err)
	}
	out := &v1.DeleteTopicResponse{Flushed: whyNot == "", NotFlushed: whyNot}
	deadline := s.deps.Undeleter.PredictDeadline(t)
	if deadline != 0 {
		out.UndeleteDeadline = rpc.Timestamp(deadline)
	}
	d := controlplane.TopicDelete{
		Name:          t.Name,
		UID:           t.UID, // another topic can have taken the name during the flush
		ExpectVersion: req.GetExpectMetaVersion(),
		Saved:         s.deps.Tier.FindSaved(t),
		Grace:         s.deps.Undeleter.Grace(),
		Drain:         deadline != 0 && !skipsFlush(req),
	}
	if d.Drain {
		d.Saved = metadata.SavedPart // the end of the drain records what was saved
		d.DrainBucket = s.deps.Undeleter.FindBucket(t)
		out.DrainDeadline = timestamppb.New(time.Now().Add(metadata.Grace{Period: storage.Time(d.Grace)}.DrainLimit()))
	}
	if err := s.deps.ControlPlane.DeleteTopic(ctx, d); err != nil {
		return nil, err
	}
	s.deps.Logger.InfoContext(ctx, "topic deleted",
		"topic", d.Name, "uid", t.UID.String(), "flushed", out.GetFlushed(), "not_flushed", whyNot, "drains", d.Drain)
	return out, nil
}

func skipsFlush(req *v1.DeleteTopicRequest) bool {
	return req.GetFlushTimeout() != nil && req.GetFlushTimeout().AsDuration() == 0
}

// limitDeletionWait bounds a wait that precedes a deletion, and leaves time for the deletion.
func limitDeletionWait(ctx context.Context) (context.Context, context.CancelFunc) {
	limit := controlplane.MaxDeletionFlush
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/2)
	}
	return context.WithTimeout(ctx, limit)
}

// commitPollInterval is how often a deletion looks whether the commits before it have ended.
const commitPollInterval = 20 * time.Millisecond

// awaitCommits waits until the committed transactions have stored their records and positions in a
// topic. A publication skips a deleted topic, so an undelete would need consent to tear them.
func (s *Service) awaitCommits(ctx context.Context, t *metadata.Topic, req *v1.DeleteTopicRequest) error {
	if t.Transactions == 0 || t.DeletionProtection || skipsFlush(req) {
		return nil
	}
	ctx, cancel := limitDeletionWait(ctx)
	defer cancel()
	table, err := s.deps.ControlPlane.ReadTransactions(ctx)
	if err == nil {
		// Later commits overlap the deletion, so they need not precede it, and cannot delay it.
		err = s.awaitPublished(ctx, table.ListCommitsIn(t.UID))
	}
	if err != nil {
		return fmt.Errorf("a committed transaction may still be writing to it: retry, or see `malachi transaction "+
			"list` for what blocks it; --now does not wait, but an undelete then lacks all records that are not "+
			"uploaded: %w", storage.ErrUnavailable)
	}
	return nil
}

func (s *Service) awaitPublished(ctx context.Context, commits []*transaction.Record) error {
	for len(commits) > 0 {
		if err := pause.For(ctx, commitPollInterval); err != nil {
			return err
		}
		table, err := s.deps.ControlPlane.ReadTransactions(ctx)
		if err != nil {
			return err
		}
		commits = slices.DeleteFunc(commits, table.HasEnded)
	}
	return nil
}

// flushBeforeDeletion returns "" if the flush has finished, and otherwise the reason. It leaves all
// refusals to the deletion.
func (s *Service) flushBeforeDeletion(ctx context.Context, t *metadata.Topic, req *v1.DeleteTopicRequest) string {
	switch {
	case t.DeletionProtection:
		return "the topic was protected when the call began"
	case skipsFlush(req):
		return "the request left no time for it"
	case req.GetExpectMetaVersion() != 0:
		return "a flush would change the expected version"
	}
	ctx, cancel := limitDeletionWait(ctx)
	defer cancel()
	if requested := req.GetFlushTimeout(); requested != nil {
		var stop context.CancelFunc
		ctx, stop = context.WithTimeout(ctx, requested.AsDuration())
		defer stop()
	}
	return s.deps.Tier.FlushBeforeDeletion(ctx, t)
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
	as := cmp.Or(req.GetAs(), req.GetName())
	if err := cmp.Or(validName(req.GetName()), validName(as), consent.Validate(req.GetAccept())); err != nil {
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
		Accept: req.GetAccept(),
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
	others := make([]storage.TopicUID, len(req.GetOtherUids()))
	for i, text := range req.GetOtherUids() {
		if others[i], err = storage.ParseTopicUID(text); err != nil {
			return nil, &rpc.Error{Reason: v1.Reason_INVALID_ARGUMENT, Text: "other_uids", Cause: err}
		}
	}
	removed, err := s.deps.PurgeTopic(ctx, req.GetName(), uid, others...)
	if err != nil {
		return nil, fmt.Errorf("purge topic %s: %w", req.GetName(), err)
	}
	return &v1.PurgeTopicResponse{Objects: uint64(removed.Count), Bytes: uint64(removed.Bytes)}, nil
}

package admin

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/services/tier/sweep"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// Tier controls tiered storage. See package tier.
type Tier interface {
	Backup
	Status() tier.Status
	ReadStatus(context.Context) tier.Status
	Paused() bool
	Locations(*metadata.Topic, []*metadata.Segment) map[storage.SegmentID]tier.Location
	Roll(ctx context.Context, topic string) (sealed int, err error)
	Trim(context.Context, tier.Trim) (tier.Trimmed, error)
	MoveBucket(context.Context, tier.Move) (tier.Moved, error)
	Reclaim(ctx context.Context, url string) error
}

// Backup updates the buckets on request, and reports how current they are.
type Backup interface {
	FlushTo(ctx context.Context, topic, cursor string, onProgress func(tier.FlushProgress)) error
	FlushMetadata(ctx context.Context, mayFlush func(topic string) bool) error
	FlushBeforeDeletion(context.Context, *metadata.Topic) (whyNot string)
	FindSaved(*metadata.Topic) metadata.Saved
	BackUpErasure(context.Context, *metadata.Topic) error
	ReadBackup(context.Context) (complete storage.Time, interval time.Duration)
	CheckUsersBackup(context.Context) *manifests.UsersBackup
	ExplainUnsealedUsers() string
}

// GetTieringStatus reports the stored data, the upload backlog and the health of the buckets.
func (s *Service) GetTieringStatus(
	ctx context.Context, _ *v1.GetTieringStatusRequest,
) (*v1.GetTieringStatusResponse, error) {
	st := s.deps.Tier.ReadStatus(ctx)
	out := &v1.GetTieringStatusResponse{
		Paused:             s.deps.Tier.Paused(),
		Clock:              st.Clock,
		WaitingSegments:    uint64(st.Waiting),
		WaitingBytes:       st.Bytes,
		OldestWaiting:      durationpb.New(st.Oldest),
		ForeignSegments:    uint64(st.Foreign),
		ForeignBytes:       st.ForeignBytes,
		AdoptingTopics:     uint64(st.Adopting),
		UnadoptedDeletions: uint64(st.UnadoptedDeletions),
		Stale:              st.IsStale,
		UsersBackup:        usersBackupToProto(s.deps.Tier.CheckUsersBackup(ctx)),
		StoredSegments:     uint64(st.Tiered),
		StoredBytes:        st.TieredBytes,
		MissingObjects:     uint64(st.Missing),
		FoldedSegments:     uint64(st.Folded),
		FoldedAuditAge:     durationpb.New(st.FoldedAudit),
	}
	complete, interval := s.deps.Tier.ReadBackup(ctx)
	if complete != 0 {
		out.CompleteTime = rpc.Timestamp(complete)
		out.BackupAge = durationpb.New(max(0, time.Since(out.CompleteTime.AsTime())))
	}
	if interval > 0 {
		out.BackupInterval = durationpb.New(interval)
	}
	for _, p := range st.BadPages {
		bad := &v1.BadPage{Bucket: p.Bucket, Key: p.Key, Problem: "missing"}
		if p.Cause != nil {
			bad.Problem = storage.Text(p.Cause)
		}
		out.BadPages = append(out.BadPages, bad)
	}
	for _, b := range st.Buckets {
		out.Buckets = append(out.Buckets, &v1.BucketStatus{
			Url: b.URL, Failing: b.Failing, Fault: b.Fault, ReadFault: b.ReadFault, BytesRead: uint64(b.Cold.Fetched),
			ReadThrottled: b.ReadThrottled,
		})
	}
	return out, nil
}

func usersBackupToProto(b *manifests.UsersBackup) *v1.UsersBackupStatus {
	if b == nil {
		return nil
	}
	out := &v1.UsersBackupStatus{KeyIds: b.KeyIDs, Problem: b.Problem}
	switch {
	case b.IsUnknown:
	case !b.Exists:
		out.State = v1.UsersBackupStatus_MISSING
	case b.Problem != "":
		out.State, out.Time = v1.UsersBackupStatus_OLD, rpc.Timestamp(b.Time)
	default:
		out.State, out.Time = v1.UsersBackupStatus_CURRENT, rpc.Timestamp(b.Time)
	}
	return out
}

// SetTieringPaused stops or resumes uploads, evictions and retention.
func (s *Service) SetTieringPaused(
	ctx context.Context, req *v1.SetTieringPausedRequest,
) (*v1.SetTieringPausedResponse, error) {
	if err := s.deps.ControlPlane.PauseTiering(ctx, req.GetPaused()); err != nil {
		return nil, err
	}
	return &v1.SetTieringPausedResponse{}, nil
}

// MoveBucket records the new location of a bucket.
func (s *Service) MoveBucket(ctx context.Context, req *v1.MoveBucketRequest) (*v1.MoveBucketResponse, error) {
	if _, err := bucketurl.Parse(req.GetFrom()); err != nil { // any URL that the metadata may hold
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "from: %v", err)
	}
	if err := validateBucketURL(req.GetTo()); err != nil {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "to: %v", err)
	}
	if err := s.allowNewBucket(req.GetTo()); err != nil {
		return nil, err
	}
	result, err := s.deps.Tier.MoveBucket(ctx, tier.Move{
		From: req.GetFrom(), To: req.GetTo(), DryRun: req.GetDryRun(), WithoutMissing: req.GetWithoutMissing(),
	})
	if err != nil {
		return nil, err
	}
	return &v1.MoveBucketResponse{
		Segments: uint64(result.Segments), Bytes: result.Bytes, Missing: objectSum(result.Missing), Moved: result.Done,
	}, nil
}

// ReclaimBucket takes a bucket back from a clone of this cluster.
func (s *Service) ReclaimBucket(ctx context.Context, req *v1.ReclaimBucketRequest) (*v1.ReclaimBucketResponse, error) {
	if _, err := bucketurl.Parse(req.GetUrl()); req.GetUrl() != "" && err != nil {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "url: %v", err)
	}
	if err := s.deps.Tier.Reclaim(ctx, req.GetUrl()); err != nil {
		return nil, err
	}
	return &v1.ReclaimBucketResponse{}, nil
}

// FlushTopic uploads all acknowledged records of a topic.
func (s *Service) FlushTopic(ctx context.Context, req *v1.FlushTopicRequest) (*v1.FlushTopicResponse, error) {
	if err := validName(req.GetTopic()); err != nil {
		return nil, err
	}
	err := s.deps.Tier.FlushTo(ctx, req.GetTopic(), req.GetCursor(), nil)
	if unfinished, ok := errors.AsType[*tier.UnfinishedError](err); ok {
		about := map[string]string{"cursor": unfinished.Cursor, "remaining": unfinished.Remaining}
		return nil, rpc.Fail(v1.Reason_UNAVAILABLE, about, "%s", storage.Text(unfinished))
	}
	if err != nil {
		return nil, err
	}
	return &v1.FlushTopicResponse{}, nil
}

// FlushMetadata writes the policies, the users and the deletions of topics to the buckets, and
// waits for the drains.
func (s *Service) FlushMetadata(ctx context.Context, _ *v1.FlushMetadataRequest) (*v1.FlushMetadataResponse, error) {
	mayFlush := func(topic string) bool { // as for FlushTopic
		need := access.Need{Actions: []access.Action{access.Manage, access.Operate}, Name: topic}
		return admission.From(ctx).Permits(need)
	}
	if err := s.deps.Users.StoreSealingKeys(ctx); err != nil { // this can be the key's first call
		return nil, err
	}
	err := s.deps.Tier.FlushMetadata(ctx, mayFlush)
	if unfinished, ok := errors.AsType[*tier.UnfinishedError](err); ok && unfinished.Remaining != "" {
		about := map[string]string{"remaining": unfinished.Remaining}
		return nil, rpc.Fail(v1.Reason_UNAVAILABLE, about, "%s", storage.Text(err))
	}
	if err != nil {
		return nil, err
	}
	return &v1.FlushMetadataResponse{}, nil
}

// SweepBuckets deletes the objects that the metadata marks for deletion.
func (s *Service) SweepBuckets(ctx context.Context, req *v1.SweepBucketsRequest) (*v1.SweepBucketsResponse, error) {
	swept, err := s.deps.Sweep(ctx, req.GetDryRun())
	if err != nil && !slices.ContainsFunc(swept, func(b sweep.Swept) bool { return b.Fault == "" }) {
		return nil, err
	}
	out := &v1.SweepBucketsResponse{}
	for _, b := range swept {
		out.Buckets = append(out.Buckets, &v1.BucketSweep{
			Bucket: b.Bucket, Live: objectSum(b.Live), Removed: objectSum(b.Removed), Waiting: objectSum(b.Waiting),
			Unknown: objectSum(b.Unknown), Strange: objectSum(b.Unparsable), Failed: objectSum(b.Failed),
			Fault: b.Fault,
		})
	}
	return out, nil
}

func objectSum(s sweep.Sum) *v1.ObjectSum {
	out := &v1.ObjectSum{Count: uint64(s.Count), Bytes: uint64(s.Bytes)}
	for _, i := range s.First {
		out.Objects = append(out.Objects, &v1.ObjectNote{Key: i.Key, Bytes: uint64(i.Bytes), Why: i.Why})
	}
	return out
}

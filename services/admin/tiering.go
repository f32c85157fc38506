package admin

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/services/tier/sweep"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// Tier controls tiered storage. See package tier.
type Tier interface {
	Backup
	Status() tier.Status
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
	FindSaved(context.Context, *metadata.Topic) metadata.Saved
	BackUpErasure(context.Context, *metadata.Topic) bool
	ReadBackup(context.Context) (complete storage.Time, interval time.Duration)
}

// Restore restores topics and policies from a bucket. See package restore.
type Restore interface {
	Source(ctx context.Context, url string, named storage.ClusterID) (storage.ClusterID, error)
	// CloseSource is called when no restore reads the bucket of a URL any more.
	CloseSource(ctx context.Context, url string) error
	Plans(
		ctx context.Context, url string, cluster storage.ClusterID, want restore.Options,
	) ([]restore.Restorable, error)
	IsProtected(ctx context.Context, url string, cluster storage.ClusterID) (bool, error)
	Summarize(
		ctx context.Context, url string, cluster storage.ClusterID, want restore.Options, whole bool,
	) (restore.Summary, error)
	Policies(ctx context.Context, url string, cluster storage.ClusterID) (restore.RestoredPolicies, error)
	Topic(
		ctx context.Context, url string, cluster storage.ClusterID, uid storage.TopicUID, want restore.Options,
	) (restore.Restorable, error)
	Adopt(ctx context.Context, topic string, onProgress func(restore.Adopted)) error
}

// GetTieringStatus reports the stored data, the upload backlog and the health of the buckets.
func (s *Service) GetTieringStatus(
	ctx context.Context, _ *v1.GetTieringStatusRequest,
) (*v1.GetTieringStatusResponse, error) {
	st := s.deps.Tier.Status()
	out := &v1.GetTieringStatusResponse{
		Paused:          s.deps.Tier.Paused(),
		Clock:           st.Clock,
		WaitingSegments: uint64(st.Waiting),
		WaitingBytes:    st.Bytes,
		OldestWaiting:   durationpb.New(st.Oldest),
		ForeignSegments: uint64(st.Foreign),
		StoredSegments:  uint64(st.Tiered),
		StoredBytes:     st.TieredBytes,
		MissingObjects:  uint64(st.Missing),
		FoldedSegments:  uint64(st.Folded),
		FoldedAuditAge:  durationpb.New(st.FoldedAudit),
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
	if err := s.allowNewBucket(ctx, req.GetTo()); err != nil {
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

// FlushMetadata writes the policies and the deletions of topics to the buckets.
func (s *Service) FlushMetadata(ctx context.Context, _ *v1.FlushMetadataRequest) (*v1.FlushMetadataResponse, error) {
	mayFlush := func(topic string) bool { // as for FlushTopic
		need := access.Need{Actions: []access.Action{access.Manage, access.Operate}, Name: topic}
		return admission.From(ctx).Permits(need)
	}
	if err := s.deps.Tier.FlushMetadata(ctx, mayFlush); err != nil {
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

// source is a read-only bucket and the cluster in it to restore from.
type source struct {
	url     string
	cluster storage.ClusterID
	reads   *sourceLeases
}

// withRestoreSource opens the source of a request, calls read, and then releases all buckets opened
// for it.
func (s *Service) withRestoreSource(ctx context.Context, from, cluster string, read func(source) error) (err error) {
	var src source
	if err := validateBucketURL(from); err != nil {
		return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "from: %v", err)
	}
	if src.url, err = bucketurl.ReadOnly(from); err != nil {
		return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "from: %v", err)
	}
	if err := s.allowBucket(ctx, from); err != nil {
		return err
	}
	if cluster != "" {
		if src.cluster, err = storage.ParseClusterID(cluster); err != nil {
			return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%v", err)
		}
	}
	src.reads = &sourceLeases{all: &s.sources, closeIt: s.deps.Restore.CloseSource, done: map[string]func() error{}}
	defer func() {
		if closeErr := src.reads.releaseAll(); err == nil {
			err = closeErr
		}
	}()
	if err := src.reads.acquireSource(ctx, src.url); err != nil {
		return err
	}
	if src.cluster, err = s.deps.Restore.Source(ctx, src.url, src.cluster); err != nil {
		return err
	}
	return read(src)
}

// PlanRestore lists what can be restored from a bucket.
func (s *Service) PlanRestore(ctx context.Context, req *v1.PlanRestoreRequest) (*v1.PlanRestoreResponse, error) {
	out := &v1.PlanRestoreResponse{}
	want, err := s.parseRestoreOptions(ctx, req)
	if err != nil {
		return nil, err
	}
	want.Topic, want.WithoutPolicies = req.GetTopic(), req.GetWithoutPolicies()
	if want.WithDeleted && want.Topic == "" {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "with_deleted needs topic: name the deleted topic")
	}
	size := 0
	if req.GetPage() != nil { // each topic costs reads of the bucket, so those of other pages are not planned
		var after string
		if size, after, err = rpc.Page(req.GetPage(), "u:"); err != nil {
			return nil, err
		}
		want.Limit = size + 1
		if after != "" {
			if want.After, err = storage.ParseTopicUID(after); err != nil {
				return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "page_token: %v", err)
			}
		}
	}
	return out, s.withRestoreSource(ctx, req.GetFrom(), req.GetCluster(), func(from source) error {
		want.OnOpen = from.reads.acquireSource
		plans, err := s.deps.Restore.Plans(ctx, from.url, from.cluster, want)
		if err != nil {
			return err
		}
		if size > 0 && len(plans) > size {
			plans = plans[:size]
			out.NextPageToken = rpc.PageToken("u:", plans[size-1].UID.String())
		}
		whole := out.NextPageToken == "" &&
			(want.Topic == "" || !slices.ContainsFunc(plans, func(r restore.Restorable) bool { return !r.Deleted }))
		summary, err := s.deps.Restore.Summarize(ctx, from.url, from.cluster, want, whole)
		if err != nil {
			return err
		}
		protected, err := s.deps.Restore.IsProtected(ctx, from.url, from.cluster)
		if err != nil {
			return err
		}
		out.OpensProtectedData = protected && s.deps.ControlPlane.CachedState().Access.Mode() != access.Enforce
		out.Cluster = from.cluster.String()
		out.CompleteTime, out.MissingTopics = findCompleteTime(plans, summary), summary.Missing
		for _, p := range plans {
			out.Topics = append(out.Topics, restorableToProto(p))
			if p.Plan != nil && p.Plan.State.Transactions != 0 && !p.AlreadyRestored {
				out.TransactionAdvice = restore.TornAdvice
			}
		}
		out.Policies, out.Notices = summary.Policies, summary.Notices
		for _, t := range summary.Omitted {
			out.Omitted = append(out.Omitted, &v1.OmittedTopic{
				Uid:        t.UID.String(),
				Name:       t.Name,
				CreateTime: rpc.Timestamp(t.CreateTime),
				Bucket:     t.Bucket,
				Command:    t.Command,
			})
		}
		return nil
	})
}

// restoreRequest has the fields that PlanRestoreRequest and RestoreTopicRequest share.
type restoreRequest interface {
	GetAs() string
	GetCompleteTime() *timestamppb.Timestamp
	GetRewindGroups() bool
	GetWithoutUnreachable() bool
	GetIgnoreSchemaConflicts() bool
	GetWithDeleted() bool
	GetAcceptOlderState() bool
	GetRestoreId() string
}

const maxRestoreIDBytes = 64

func (s *Service) parseRestoreOptions(ctx context.Context, req restoreRequest) (restore.Options, error) {
	if n := len(req.GetRestoreId()); n > maxRestoreIDBytes {
		return restore.Options{}, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"restore_id has %d bytes: want at most %d", n, maxRestoreIDBytes)
	}
	return restore.Options{
		As:                    req.GetAs(),
		CompleteTime:          parseCompleteTime(req.GetCompleteTime()),
		RewindGroups:          req.GetRewindGroups(),
		WithoutUnreachable:    req.GetWithoutUnreachable(),
		IgnoreSchemaConflicts: req.GetIgnoreSchemaConflicts(),
		WithDeleted:           req.GetWithDeleted(),
		AcceptOlderState:      req.GetAcceptOlderState(),
		RestoreID:             req.GetRestoreId(),
		Allow:                 func(url string) error { return s.allowBucket(ctx, url) },
	}, nil
}

func parseCompleteTime(t *timestamppb.Timestamp) *storage.Time {
	if t == nil {
		return nil
	}
	return new(storage.Time(t.AsTime().Sub(time.Unix(0, 0)))) // unlike UnixNano, Sub cannot overflow
}

func findCompleteTime(plans []restore.Restorable, summary restore.Summary) *timestamppb.Timestamp {
	if !summary.HasWatermarks {
		return nil
	}
	limit := summary.Limit
	for _, p := range plans {
		limit = min(limit, p.Limit)
	}
	return rpc.Timestamp(limit)
}

func risksToProto(r *restore.Risks) *v1.RestoreRisks {
	if r == nil {
		return nil
	}
	out := &v1.RestoreRisks{RestartedGroups: r.Restarted}
	for _, t := range r.Torn {
		out.Torn = append(out.Torn, &v1.TornRange{Range: t.Range.String(), From: uint64(t.From), Cursor: t.Cursor})
	}
	for _, g := range r.Groups {
		out.Groups = append(out.Groups, &v1.GroupRisk{Group: g.Group, Why: g.Why})
	}
	return out
}

// maxPlannedGroups limits the groups that a plan names for one topic.
const maxPlannedGroups = 100

func restorableToProto(r restore.Restorable) *v1.RestorableTopic {
	out := &v1.RestorableTopic{
		Uid: r.UID.String(), Name: r.Name, NotRestorable: r.Why, Deleted: r.Deleted, Note: r.Note, Kept: r.Kept,
		CreateTime: rpc.Timestamp(r.CreateTime), AlreadyRestored: r.AlreadyRestored, Notice: r.Notice,
	}
	if p := r.Plan; p != nil {
		out.Name = p.State.Name
		out.Segments = uint64(p.Segments)
		out.Records = p.Offsets
		out.Bytes = p.Bytes
		out.Groups = uint64(len(p.Groups))
		out.EndsWithGap, out.Risks = p.EndsWithGap, risksToProto(r.Risks)
		if r.CompleteTime != 0 {
			out.CompleteTime = rpc.Timestamp(r.CompleteTime)
		}
		if p.LastUpload != 0 {
			out.LastUploadTime = rpc.Timestamp(p.LastUpload)
		}
		if used := p.Transacted(); used.Roles != 0 {
			out.Transactions = &v1.TopicTransactions{
				Output: used.Roles.Has(topicconfig.Output), Input: used.Roles.Has(topicconfig.Input),
				Groups:           used.Groups[:min(len(used.Groups), maxPlannedGroups)],
				OldestUploadTime: rpc.Timestamp(p.FindOldestUpload()),
			}
		}
		for _, h := range p.Holes {
			out.Holes = append(out.Holes, &v1.RestoreHole{
				Range: h.Range.String(), From: uint64(h.From), To: uint64(h.To), Why: h.Why,
			})
		}
	}
	return out
}

// RestorePolicies restores the policies from a bucket.
func (s *Service) RestorePolicies(
	ctx context.Context, req *v1.RestorePoliciesRequest,
) (*v1.RestorePoliciesResponse, error) {
	out := &v1.RestorePoliciesResponse{}
	return out, s.withRestoreSource(ctx, req.GetFrom(), req.GetCluster(), func(from source) error {
		result, err := s.deps.Restore.Policies(ctx, from.url, from.cluster)
		if err != nil {
			return err
		}
		out.Created, out.Kept, out.Notices = result.Created, result.Kept, result.Notices
		for _, name := range slices.Sorted(maps.Keys(result.Failed)) {
			out.Failed = append(out.Failed, &v1.PolicyFault{Name: name, Why: result.Failed[name].Error()})
		}
		return nil
	})
}

// RestoreTopic restores one topic from a bucket.
func (s *Service) RestoreTopic(ctx context.Context, req *v1.RestoreTopicRequest) (*v1.RestoreTopicResponse, error) {
	if req.GetAs() != "" {
		if err := validName(req.GetAs()); err != nil {
			return nil, err
		}
	}
	uid, err := storage.ParseTopicUID(req.GetUid())
	if err != nil {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "uid: %v: see PlanRestore", err)
	}
	if req.GetRewindGroups() && req.GetCompleteTime() == nil {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "rewind_groups needs complete_time: see PlanRestore")
	}
	want, err := s.parseRestoreOptions(ctx, req)
	if err != nil {
		return nil, err
	}
	out := &v1.RestoreTopicResponse{}
	return out, s.withRestoreSource(ctx, req.GetFrom(), req.GetCluster(), func(from source) error {
		want.OnOpen = from.reads.acquireSource
		r, err := s.deps.Restore.Topic(ctx, from.url, from.cluster, uid, want)
		if err != nil {
			return flattenAllowError(fmt.Errorf("restore topic %s from %s: %w", uid, req.GetFrom(), err))
		}
		out.Topic = restorableToProto(r)
		return nil
	})
}

// AdoptTopic copies the objects of a restored topic from their source into this cluster's bucket.
func (s *Service) AdoptTopic(ctx context.Context, req *v1.AdoptTopicRequest) (*v1.AdoptTopicResponse, error) {
	if err := validName(req.GetTopic()); err != nil {
		return nil, err
	}
	out := &v1.AdoptTopicResponse{}
	err := s.deps.Restore.Adopt(ctx, req.GetTopic(), func(a restore.Adopted) {
		out.Segments, out.Bytes = uint64(a.Segments), a.Bytes
	})
	if err != nil {
		return nil, err
	}
	return out, nil
}

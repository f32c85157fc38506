package admin

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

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
	Users(
		ctx context.Context, url string, cluster storage.ClusterID, secret *access.AdminSecret, isDryRun bool,
	) (restore.RestoredUsers, error)
	Topic(
		ctx context.Context, url string, cluster storage.ClusterID, uid storage.TopicUID, want restore.Options,
	) (restore.Restorable, error)
	Adopt(ctx context.Context, topic string, onProgress func(restore.Adopted)) error
}

// Users is the part of package users that backups need.
type Users interface {
	StoreSealingKeys(context.Context) error
	Confirm(ctx context.Context, version uint64) (unconfirmed []string)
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
	if err := s.deps.Buckets.Allow(from); err != nil {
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
	want, err := s.parseRestoreOptions(req)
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
		out.Cluster, out.MissingTopics, out.Adopts = from.cluster.String(), summary.Missing, true
		out.CompleteTime, out.RewindTime = findCompleteTimes(plans, summary)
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
		return s.planAccess(ctx, from, whole && !want.WithoutPolicies, out)
	})
}

// planAccess adds to a plan who can reach the restored topics. withUsers means that the restore
// begins with RestorePolicies.
func (s *Service) planAccess(ctx context.Context, from source, withUsers bool, out *v1.PlanRestoreResponse) error {
	if withUsers {
		users, err := s.deps.Restore.Users(ctx, from.url, from.cluster, gate.AdminSecret(ctx), true)
		if err != nil {
			return err
		}
		out.Users, out.Notices = restoredUsersToProto(users), append(out.Notices, users.Notices...)
	}
	protected, err := s.deps.Restore.IsProtected(ctx, from.url, from.cluster)
	out.OpensProtectedData = protected && !out.GetUsers().GetEnforced() && !s.isEnforced()
	return err
}

func (s *Service) isEnforced() bool {
	return s.deps.ControlPlane.CachedState().Access.Mode() == access.Enforce
}

func restoredUsersToProto(u restore.RestoredUsers) *v1.RestoredUsers {
	if u.Version == 0 {
		return nil
	}
	return &v1.RestoredUsers{
		Users: uint64(u.Users), Acls: uint64(u.ACLs), BackupTime: rpc.Timestamp(u.BackupTime), Enforced: u.Enforced,
	}
}

// restoreRequest has the fields that PlanRestoreRequest and RestoreTopicRequest share.
type restoreRequest interface {
	GetAs() string
	GetCompleteTime() *timestamppb.Timestamp
	GetRewindGroups() bool
	GetRewindTime() *timestamppb.Timestamp
	GetWithoutUnreachable() bool
	GetIgnoreSchemaConflicts() bool
	GetWithDeleted() bool
	GetAcceptOlderState() bool
	GetRestoreId() string
}

const maxRestoreIDBytes = 64

func (s *Service) parseRestoreOptions(req restoreRequest) (restore.Options, error) {
	if n := len(req.GetRestoreId()); n > maxRestoreIDBytes {
		return restore.Options{}, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"restore_id has %d bytes: want at most %d", n, maxRestoreIDBytes)
	}
	return restore.Options{
		As:                    req.GetAs(),
		CompleteTime:          parseCompleteTime(req.GetCompleteTime()),
		RewindGroups:          req.GetRewindGroups(),
		RewindTime:            parseCompleteTime(req.GetRewindTime()),
		WithoutUnreachable:    req.GetWithoutUnreachable(),
		IgnoreSchemaConflicts: req.GetIgnoreSchemaConflicts(),
		WithDeleted:           req.GetWithDeleted(),
		AcceptOlderState:      req.GetAcceptOlderState(),
		RestoreID:             req.GetRestoreId(),
		Allow:                 s.deps.Buckets.Allow,
	}, nil
}

func parseCompleteTime(t *timestamppb.Timestamp) *storage.Time {
	if t == nil {
		return nil
	}
	return new(storage.Time(t.AsTime().Sub(time.Unix(0, 0)))) // unlike UnixNano, Sub cannot overflow
}

func findCompleteTimes(plans []restore.Restorable, summary restore.Summary) (complete, rewind *timestamppb.Timestamp) {
	if !summary.HasWatermarks {
		return nil, nil
	}
	limit, rewindLimit := summary.Limit, summary.RewindLimit
	for _, p := range plans {
		limit, rewindLimit = min(limit, p.Limit), min(rewindLimit, p.RewindLimit)
	}
	return rpc.Timestamp(limit), rpc.Timestamp(rewindLimit)
}

func risksToProto(r *restore.Risks) *v1.RestoreRisks {
	if r == nil {
		return nil
	}
	out := &v1.RestoreRisks{RestartedGroups: r.Restarted}
	for _, t := range r.Torn {
		out.Torn = append(out.Torn, &v1.TornRange{Range: t.Range.String(), From: uint64(t.From), Cursor: t.Cursor})
	}
	out.Groups = groupRisksToProto(r.Groups)
	return out
}

func groupRisksToProto(all []restore.GroupRisk) (out []*v1.GroupRisk) {
	for _, g := range all {
		out = append(out, &v1.GroupRisk{Group: g.Group, Why: g.Why})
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
		out.RewindRemarks = groupRisksToProto(r.RewindRemarks)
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

// RestorePolicies restores the policies and the users from a bucket.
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
		// Policies has read the current state.
		if out.UsersDeferred = req.GetDeferUsers() && s.isEnforced(); out.UsersDeferred {
			return nil
		}
		return s.restoreUsers(ctx, from, out)
	})
}

// restoreUsers returns once the brokers decide by the restored users, so that none of them serves a
// restored topic to everyone.
func (s *Service) restoreUsers(ctx context.Context, from source, out *v1.RestorePoliciesResponse) error {
	users, err := s.deps.Restore.Users(ctx, from.url, from.cluster, gate.AdminSecret(ctx), false)
	if err != nil {
		return err
	}
	out.Users, out.Notices = restoredUsersToProto(users), append(out.Notices, users.Notices...)
	if users.Version == 0 {
		return nil
	}
	if late := s.deps.Users.Confirm(ctx, users.Version); len(late) > 0 {
		out.Notices = append(out.Notices, "these brokers have not confirmed the restored users, and keep their "+
			"access mode until they have caught up: "+strings.Join(late, ", "))
	}
	return nil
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
	want, err := s.parseRestoreOptions(req)
	if err != nil {
		return nil, err
	}
	want.WithoutAdoption = req.GetWithoutAdoption()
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

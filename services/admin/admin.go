// Package admin implements the public AdminService: topics, ranges, segments, policies, tiered
// storage and cluster status. No state or goroutine outlives the calls that use it.
package admin

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"math"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/admin/resize"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/fetch/keyforms"
	"github.com/malachilog/malachi/services/tier/sweep"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// ControlPlane reads and changes the metadata.
type ControlPlane interface {
	CreateTopic(context.Context, controlplane.NewTopic) (*metadata.Topic, error)
	UpdateTopic(context.Context, controlplane.TopicUpdate) (*metadata.Topic, error)
	DeleteTopic(context.Context, controlplane.TopicDelete) error
	CheckPartitions(ctx context.Context, name string, n int) error
	SetMinRanges(ctx context.Context, t *metadata.Topic, n int) (*metadata.Topic, error)
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
	ListTopics(
		ctx context.Context, prefix, after string, limit int, visible func(string) bool,
	) ([]*metadata.Topic, bool, error)
	ReadTransactions(context.Context) (*transaction.Table, error)
	ReadBrokers(context.Context) ([]root.Broker, error)
	ReadState(context.Context) (*root.State, error)
	// CachedState returns the cached root state. The caller must not modify it.
	CachedState() *root.State
	CachedHolds() []root.Reduction
	Vnodes() []uint32
	CachedDeleting(vnode uint32) []*metadata.Topic
	CachedTopicsOfAllShards() iter.Seq[*metadata.Topic]
	Status() controlplane.Status
	VnodeOfTopic(storage.TopicUID) (uint32, bool)
	PauseTiering(ctx context.Context, paused bool) error
}

// Local provides the live state of ranges and segments, which is not in the metadata.
type Local interface {
	// Committed asks the primaries of open segments for their committed ends. It omits those that
	// time out.
	Committed(context.Context, []*metadata.Segment) map[storage.SegmentID]storage.End
	Blocked(storage.RangeID) string
}

// State is the storage state of a broker.
type State struct {
	// Name is "serving", "storage_failed", "disk_full", "disk_hung" or "degraded", or empty if
	// unknown.
	Name string
	// DiskFree and DiskTotal are bytes.
	DiskFree, DiskTotal uint64
}

// Stats serves the calls that aggregate.
type Stats interface {
	ListHotRanges(context.Context) []*v1.HotRange
	GetTopicStats(context.Context, *v1.GetTopicStatsRequest) (*v1.GetTopicStatsResponse, error)
	GetClusterStats(context.Context, *v1.GetClusterStatsRequest) (*v1.GetClusterStatsResponse, error)
	GetStorageMap(context.Context, *v1.GetStorageMapRequest) (*v1.GetStorageMapResponse, error)
}

// Deps are the service's collaborators.
type Deps struct {
	Stats        Stats
	ControlPlane ControlPlane
	Cluster      Cluster
	LevelRaise   LevelRaise
	Vnodes       Vnodes
	Peers        Peers
	Local        Local
	Tier         Tier
	Restore      Restore
	Undeleter    Undeleter
	Users        Users
	Compactor    Compactor
	Kafka        Kafka
	Examiner     *Examiner
	ClusterName  string
	Logger       *slog.Logger
	// SampleMisfits is produce.Service.SampleMisfits.
	SampleMisfits func(context.Context, *metadata.Topic) (partition.Misfits, error)
	// NewKeySource is fetch.Service.NewKeySource.
	NewKeySource func(*metadata.Topic) keyforms.Source
	// PurgeTopic is sweep.Service.PurgeTopic.
	PurgeTopic func(context.Context, string, storage.TopicUID, ...storage.TopicUID) (sweep.Sum, error)
	// Sweep garbage-collects the buckets. See sweep.Service.Buckets.
	Sweep func(ctx context.Context, dryRun bool) ([]sweep.Swept, error)
	// Plan returns the uploads, evictions and deletions that a policy would cause for a topic.
	Plan func(context.Context, *metadata.Topic, root.Policy) (tiering.Plan, error)
	// ReadFolded returns the segments of a folded entry.
	ReadFolded pageReader
	Version    string
	// Buckets restricts the buckets that callers may use.
	Buckets Buckets
	// OwnBucket is the bucket of policies that name none, if any.
	OwnBucket string
	// ClockFault returns the reason to distrust this broker's clock, or "".
	ClockFault func() string
	// GuardLayout is transactions.Service.GuardLayout.
	GuardLayout resize.Guard
	// GuardConversion is transactions.Service.GuardConversion.
	GuardConversion resize.Guard
	// Fetch reads a page of a topic for the caller.
	Fetch func(context.Context, *v1.FetchRequest) (*v1.FetchResponse, error)
}

// Service implements malachiv1connect.AdminServiceHandler and CompactionServiceHandler.
type Service struct {
	Stats
	deps    Deps
	sources sources
}

// New returns the service.
func New(deps Deps) *Service { return &Service{Stats: deps.Stats, deps: deps} }

func validName(name string) error {
	if err := metadata.ValidTopicName(name); err != nil {
		return &rpc.Error{Reason: v1.Reason_INVALID_TOPIC_NAME, Cause: err}
	}
	return nil
}

// CreateTopic creates a topic.
func (s *Service) CreateTopic(ctx context.Context, req *v1.CreateTopicRequest) (*v1.CreateTopicResponse, error) {
	if err := validName(req.GetName()); err != nil {
		return nil, err
	}
	overrides, err := s.changeOverrides(ctx, req.GetPolicy(), override.Set{}, req.GetOverrides())
	if err != nil {
		return nil, err
	}
	partitioner, err := partition.ParsePartitioner(req.GetPartitioner())
	if err != nil {
		return nil, err
	}
	t, err := s.deps.ControlPlane.CreateTopic(ctx, controlplane.NewTopic{
		Name: req.GetName(), InitialRanges: int(req.GetInitialRanges()), Labels: req.GetLabels(),
		DeletionProtection: req.GetDeletionProtection(), Policy: req.GetPolicy(), Nonce: nonceOf(req.GetNonce()),
		Partitions: int(req.GetKafkaPartitions()), Partitioner: partitioner, Overrides: overrides,
		NamesPartitioner: req.GetPartitioner() != "", Floor: req.GetMinKafkaOffset(),
	})
	existed := req.GetIfNotExists() && errors.Is(err, storage.ErrTopicExists)
	if existed {
		if t, err = s.readTopic(ctx, req.GetName()); errors.Is(err, storage.ErrTopicNotFound) {
			err = fmt.Errorf("topic %s is being deleted or restored: %w", req.GetName(), storage.ErrUnavailable)
		}
	}
	if err != nil {
		return nil, err
	}
	described := s.describeTopic(ctx, t)
	if !existed { // the overrides are the caller's own, even if its ACLs do not show settings
		described.Overrides = t.Overrides.Texts()
	}
	return &v1.CreateTopicResponse{Topic: described, Existed: existed}, nil
}

// nonceOf hashes a client's nonce to 128 bits. An empty string gives the zero nonce.
func nonceOf(s string) (n metadata.Nonce) {
	if s != "" {
		sum := sha256.Sum256([]byte(s))
		copy(n[:], sum[:])
	}
	return n
}

// toSeeSettings has every grant that shows a topic, but only one ACL, as in Kafka.
var toSeeSettings = []access.Action{access.Read, access.Write, access.Manage, access.View, access.TopicDescribeConfigs}

func (s *Service) describeTopic(ctx context.Context, t *metadata.Topic) *v1.Topic {
	out := topicToProto(t)
	out.LastAutomaticResize = describeLastDecision(ctx, t)
	if !admission.From(ctx).Permits(access.Need{Actions: toSeeSettings, Name: t.Name}) {
		out.Overrides = nil
		return out
	}
	st := s.deps.ControlPlane.CachedState()
	policy, _ := st.PolicyOf(t)
	out.Compacted, out.LegacyBehaviors = policy.Compaction, listLegacyBehaviors(t)
	addKeeping(out, st, t)
	out.Warnings = append(out.Warnings, s.listCleanupObstacles(st, t)...)
	out.Warnings = append(out.Warnings, warnOfMisplacedKeys(t)...)
	return out
}

func topicToProto(t *metadata.Topic) *v1.Topic {
	return &v1.Topic{
		Policy:                 cmp.Or(t.Policy, root.DefaultPolicy),
		Name:                   t.Name,
		Uid:                    t.UID.String(),
		CreateTime:             rpc.Timestamp(t.CreateTime),
		MetaVersion:            t.MetaVersion,
		Labels:                 t.Labels,
		DeletionProtection:     t.DeletionProtection,
		InitialRanges:          int32(t.InitialRanges),
		ActiveRanges:           int32(len(t.Owners())),
		MinRanges:              int32(t.MinRanges),
		KafkaPartitions:        int32(t.Partitions.Count),
		Partitioner:            namePartitioner(t),
		PartitionerProvisional: t.Partitions.Count > 0 && t.Partitions.Choice == partition.Open,
		Repartitioned:          t.IsRepartitioned(),
		HasMisplacedKeys:       t.Partitions.HasMisplacedKeys(),
		FittingPartitioner:     nameFittingPartitioner(t),
		Overrides:              t.Overrides.Texts(),
		Mirror:                 rpc.MirrorTo(t.Partitions.Mirror),
	}
}

// ListTopics lists topics by name.
func (s *Service) ListTopics(ctx context.Context, req *v1.ListTopicsRequest) (*v1.ListTopicsResponse, error) {
	size, after, err := rpc.Page(req.GetPage(), "t:")
	if err != nil {
		return nil, err
	}
	if len(req.GetPrefix()) > storage.MaxTopicName {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "prefix of %d bytes: topic names have at most %d",
			len(req.GetPrefix()), storage.MaxTopicName)
	}
	visible := admission.ListFilter(ctx)
	topics, more, err := s.deps.ControlPlane.ListTopics(ctx, req.GetPrefix(), after, size,
		func(topic string) bool { return visible(topic, "") })
	if err != nil {
		return nil, fmt.Errorf("list topics: %w", err)
	}
	out := &v1.ListTopicsResponse{}
	for _, t := range topics {
		out.Topics = append(out.Topics, s.describeTopic(ctx, t))
	}
	if more && len(topics) > 0 {
		out.NextPageToken = rpc.PageToken("t:", topics[len(topics)-1].Name)
	}
	return out, nil
}

func (s *Service) readTopic(ctx context.Context, name string) (*metadata.Topic, error) {
	// The gate lets only the calls that list and resolve segments name the staging topic.
	if err := validName(name); err != nil && name != transaction.StagingTopic {
		return nil, err
	}
	return s.deps.ControlPlane.ReadTopic(ctx, name)
}

// DescribeTopic shows a topic with its ranges.
func (s *Service) DescribeTopic(ctx context.Context, req *v1.DescribeTopicRequest) (*v1.DescribeTopicResponse, error) {
	t, err := s.readTopic(ctx, req.GetName())
	if err != nil {
		return nil, err
	}
	within := t.UID.String() + "/"
	ranges, next, err := selectPage(req.GetPage(), "r:"+within, t.Ranges(), func(r *metadata.Range) string {
		return strings.TrimPrefix(r.ID.String(), within)
	}, compareNumericIDs)
	if err != nil {
		return nil, err
	}
	out := &v1.DescribeTopicResponse{
		Topic: s.describeTopic(ctx, t), NextPageToken: next, Ranges: s.rangesOf(ctx, t, ranges),
	}
	if req.GetWithKafka() && t.Partitions.Count > 0 {
		out.Kafka = s.describeKafka(ctx, t, out.GetRanges())
	}
	if vnode, ok := s.deps.ControlPlane.VnodeOfTopic(t.UID); ok {
		out.Vnode = new(int32(vnode))
	}
	return out, nil
}

func (s *Service) rangesOf(ctx context.Context, t *metadata.Topic, ranges []*metadata.Range) []*v1.Range {
	var open []*metadata.Segment
	for _, r := range ranges {
		if r.Open != nil {
			open = append(open, r.Open)
		}
	}
	committed := s.deps.Local.Committed(ctx, open)
	out := make([]*v1.Range, 0, len(ranges))
	for _, r := range ranges {
		described := s.rangeOf(r, committed)
		if t.Partitions.Count > 0 {
			described.KafkaPartition, described.KafkaBaseOffset = new(r.Partition.Number), new(r.Partition.Base)
		}
		out = append(out, described)
	}
	return out
}

func (s *Service) rangeOf(r *metadata.Range, committed map[storage.SegmentID]storage.End) *v1.Range {
	out := &v1.Range{
		Id:        r.ID.String(),
		Slice:     &v1.KeySlice{Prefix: r.Slice.Prefix, Depth: uint32(r.Slice.Depth)},
		State:     v1.Range_State(r.State),
		Start:     uint64(r.FirstVisible()),
		SealedEnd: uint64(r.SealedEnd),
		Segments:  int32(min(r.CountSegments(), math.MaxInt32)),
		BlockedBy: s.deps.Local.Blocked(r.ID),
		Seq:       r.ID.Seq,
	}
	for _, id := range r.Children {
		out.Children = append(out.Children, id.String())
	}
	for _, seg := range r.Sealed {
		if seg.DeleteTime() == 0 {
			out.ClosedBytes += seg.DataBytes
		}
	}
	if r.Open == nil {
		end := uint64(r.SealedEnd)
		out.CommittedEnd = &end
		return out
	}
	out.OpenSegment = r.Open.ID.String()
	if end, reported := committed[r.Open.ID]; reported {
		e := uint64(end)
		out.CommittedEnd = &e
	}
	return out
}

// parseTopicUpdate validates a request, and returns its changes apart from ranges and partitions.
func (s *Service) parseTopicUpdate(
	ctx context.Context, req *v1.UpdateTopicRequest,
) (u controlplane.TopicUpdate, _ error) {
	if err := validName(req.GetName()); err != nil {
		return u, err
	}
	uid, err := parseOptionalUID(req.GetUid())
	if err = cmp.Or(err, consent.Validate(req.GetAccept())); err != nil {
		return u, err
	}
	u = controlplane.TopicUpdate{
		Name: req.GetName(), UID: uid, ExpectVersion: req.GetExpectMetaVersion(),
		DeletionProtection: req.DeletionProtection,
		Confirmation:       s.confirmation(req.GetConfirmDeletion(), req.GetDeclarative()),
	}
	if l := req.GetLabels(); l != nil {
		labels := l.GetLabels()
		u.Labels = &labels
	}
	u.Policy = req.Policy
	if req.Policy != nil || len(req.GetOverrides()) > 0 || req.GetUpgrade() {
		u.DeriveOverrides = func(t *metadata.Topic) (override.Set, error) { return s.updateOverrides(ctx, t, req) }
	}
	if req.Partitioner != nil {
		p, err := partition.ParsePartitioner(req.GetPartitioner())
		if err != nil {
			return u, err
		}
		u.Partitioner = &p
	}
	if u.IsEmpty() && req.Ranges == nil && req.MinRanges == nil && req.KafkaPartitions == nil {
		return u, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "update topic %s: the request sets nothing to change",
			req.GetName())
	}
	if err := validateResize(req); err != nil {
		return u, err
	}
	if err := s.checkMinRanges(ctx, req); err != nil {
		return u, err
	}
	return u, s.checkNotResizingMirror(ctx, req)
}

// UpdateTopic changes the fields that the request sets.
func (s *Service) UpdateTopic(ctx context.Context, req *v1.UpdateTopicRequest) (*v1.UpdateTopicResponse, error) {
	u, err := s.parseTopicUpdate(ctx, req)
	if err != nil {
		return nil, err
	}
	if err := s.checkKeysStay(ctx, req, u.Partitioner); err != nil {
		return nil, err
	}
	var t *metadata.Topic
	reductions := &v1.Reductions{}
	if !u.IsEmpty() {
		t, reductions, err = s.changeTopic(ctx, u, req.GetPreviewed())
	} else if t, err = s.readTopic(ctx, u.Name); err == nil {
		err = u.Check(t)
	}
	if err != nil {
		return nil, err
	}
	out, err := s.resizeTopic(ctx, t, req)
	if err != nil {
		return nil, err
	}
	out.Reductions = reductions
	return out, nil
}

// parseOptionalUID returns the zero UID for an empty string.
func parseOptionalUID(text string) (uid storage.TopicUID, err error) {
	if text == "" {
		return uid, nil
	}
	if uid, err = storage.ParseTopicUID(text); err != nil {
		return uid, &rpc.Error{Reason: v1.Reason_INVALID_ARGUMENT, Text: "uid", Cause: err}
	}
	return uid, nil
}

// ListSegments lists a topic's segments by range and seq.
func (s *Service) ListSegments(ctx context.Context, req *v1.ListSegmentsRequest) (*v1.ListSegmentsResponse, error) {
	t, err := s.readTopic(ctx, req.GetTopic())
	if err != nil {
		return nil, err
	}
	segments, next, err := selectSegments(ctx, req.GetPage(), req.GetFirstSegment(), t, s.deps.ReadFolded)
	if err != nil {
		return nil, err
	}
	out, places := &v1.ListSegmentsResponse{NextPageToken: next}, s.deps.Tier.Locations(t, segments)
	committed := s.deps.Local.Committed(ctx, slices.DeleteFunc(slices.Clone(segments),
		func(seg *metadata.Segment) bool { return seg.State != metadata.SegmentOpen }))
	for _, seg := range segments {
		g := s.segmentOf(t, seg, committed)
		g.WaitsFor = places[seg.ID].Why
		if o := seg.Object; o != nil {
			g.Object = &v1.StoredObject{
				Bucket:  s.deps.ControlPlane.CachedState().Location(o.Bucket).URL,
				Key:     places[seg.ID].Key,
				Bytes:   o.Bytes,
				Foreign: o.Origin != nil,
			}
		}
		out.Segments = append(out.Segments, g)
	}
	return out, nil
}

func (s *Service) segmentOf(
	t *metadata.Topic, seg *metadata.Segment, committed map[storage.SegmentID]storage.End,
) *v1.Segment {
	out := &v1.Segment{
		Id: seg.ID.String(), Range: seg.ID.Range.String(), State: v1.Segment_State(seg.State), Base: uint64(seg.Base),
		CreateTime: rpc.Timestamp(seg.CreateTime), Compacted: seg.Compacted() != nil,
	}
	wanted := int(seg.ReplicationFactor)
	if p, resolved := s.deps.ControlPlane.CachedState().PolicyOf(t); resolved {
		wanted = p.ReplicationFactor
	}
	out.Replicas, out.Incoming, out.CopiesWanted = formatBrokerIDs(seg.Replicas), formatBrokerIDs(seg.Incoming()),
		int32(wanted)
	if seg.State == metadata.SegmentOpen {
		if end, reported := committed[seg.ID]; reported {
			e := uint64(end)
			out.End = &e
		}
		return out
	}
	out.CopiesWanted = int32(seg.WantedReplicas(wanted))
	if seg.DeleteTime() != 0 {
		out.CopiesWanted = 0
	}
	end, bytes := uint64(seg.End), seg.DataBytes
	out.End, out.Bytes = &end, &bytes
	out.Digest = fmt.Sprintf("%016x", uint64(seg.Digest))
	out.SealTime, out.SealReason = rpc.Timestamp(seg.SealTime), seg.SealReason.String()
	if l := seg.Loss(); l != nil && seg.End.Holds(l.From) {
		from := uint64(l.From)
		out.LostFrom = &from
	}
	return out
}

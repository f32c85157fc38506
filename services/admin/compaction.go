package admin

import (
	"context"
	"fmt"
	"slices"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/compactor"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
)

// Compactor compacts topics and erases keys. See package compactor.
type Compactor interface {
	RequestPass(ctx context.Context, topic string) error
	CheckErasable(ctx context.Context, topic string, uid storage.TopicUID) (*metadata.Topic, error)
	Erase(ctx context.Context, t *metadata.Topic, markerRetention time.Duration, keys ...compactor.Key) (uint64, error)
	ReadActivity(context.Context, *metadata.Topic) (*intrav1.CompactionActivity, error)
	IsMarkerFinal(context.Context, *metadata.Topic) (bool, error)
	ListTablesBeforeMarkers(context.Context, *metadata.Topic) ([]string, error)
	MarkerRetention(t *metadata.Topic, stored storage.Time) time.Duration
}

// readTopicWithUID reads a topic, which must have the UID unless that is empty.
func (s *Service) readTopicWithUID(ctx context.Context, name, uid string) (*metadata.Topic, error) {
	if err := validName(name); err != nil {
		return nil, err
	}
	want, err := storage.ParseTopicUID(uid)
	if uid != "" && err != nil {
		return nil, &rpc.Error{Reason: v1.Reason_INVALID_ARGUMENT, Text: "uid", Cause: err}
	}
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err == nil && uid != "" && t.UID != want {
		return nil, fmt.Errorf("topic %s with UID %s: %w", name, want, storage.ErrTopicNotFound)
	}
	return t, err
}

// CompactTopic requests a pass over all records of a topic.
func (s *Service) CompactTopic(ctx context.Context, req *v1.CompactTopicRequest) (*v1.CompactTopicResponse, error) {
	t, err := s.readTopic(ctx, req.GetTopic())
	if err != nil {
		return nil, err
	}
	return &v1.CompactTopicResponse{Uid: t.UID.String()}, s.deps.Compactor.RequestPass(ctx, t.Name)
}

// GetCompaction reports on a topic's compaction and erasures.
func (s *Service) GetCompaction(ctx context.Context, req *v1.GetCompactionRequest) (*v1.GetCompactionResponse, error) {
	t, err := s.readTopicWithUID(ctx, req.GetTopic(), req.GetUid())
	if err != nil {
		return nil, err
	}
	st, err := s.deps.ControlPlane.ReadState(ctx) // a caller stops waiting if compaction is off
	if err != nil {
		return nil, err
	}
	policy, _ := st.PolicyOf(t)
	out := &v1.GetCompactionResponse{Enabled: policy.Compaction, PassRequested: t.WantsPass()}
	for _, r := range t.Ranges() {
		out.CompactedBytes += r.CountBytes(r.Start, r.FirstDirty())
		out.DirtyBytes += r.CountBytes(r.FirstDirty(), r.SealedEnd.Next())
	}
	if at := t.Compaction.FinishTime; at != 0 {
		out.LastPassTime = rpc.Timestamp(at)
	}
	if out.Erasures, err = selectErasures(t, req.GetErasureId(), s.deps.Compactor.MarkerRetention); err != nil {
		return nil, err
	}
	if len(out.Erasures) > 0 {
		out.OutOfReach = listOutOfReach(st, t)
	}
	if out.Enabled || t.Compaction.Attempt != 0 {
		s.addCompactionActivity(ctx, t, out)
	}
	return out, nil
}

func (s *Service) addCompactionActivity(ctx context.Context, t *metadata.Topic, out *v1.GetCompactionResponse) {
	a, err := s.deps.Compactor.ReadActivity(ctx, t)
	if err != nil {
		out.WaitsFor = "the topic's coordinator does not respond"
		return
	}
	out.WaitsFor, out.Error = a.GetWaiting(), a.GetError()
	if a.GetRunning() {
		out.Progress = &v1.CompactionProgress{DoneBytes: a.GetDoneBytes(), TotalBytes: a.GetTotalBytes()}
	}
	if out.Error != "" && !admission.ListFilter(ctx)(t.Name, "") { // it can name the buckets of all topics
		out.Error = "the last attempt failed; a user with the cluster role `view` can see why"
	}
}

// selectErasures returns the erasure with an ID, or all that are remembered if it is 0.
func selectErasures(
	t *metadata.Topic, id uint64, markerRetention func(*metadata.Topic, storage.Time) time.Duration,
) (out []*v1.Erasure, _ error) {
	all := t.Compaction.Erasures
	for _, e := range all {
		if id == 0 || id == e.ID {
			listed := erasureToProto(e)
			if slices.Contains(t.Compaction.Failed, e.ID) {
				listed.State = v1.Erasure_FAILED
			}
			set := t.Compaction.FindMarkerSet(&e)
			retention := storage.Time(markerRetention(t, e.MarkerRetention))
			if e.MarkerState == compaction.MarkerExpiring && retention == 0 {
				listed.Marker = v1.Erasure_KEPT
			} else if set != nil {
				listed.MarkerExpireTime = rpc.Timestamp(max(set.Time, t.RestoreTime).Add(retention))
			}
			out = append(out, listed)
		}
	}
	switch {
	case id == 0 || len(out) > 0:
		return out, nil
	case slices.Contains(t.Compaction.Failed, id):
		return []*v1.Erasure{{Id: id, State: v1.Erasure_FAILED}}, nil
	case len(all) > 0 && id < all[0].ID: // only complete ones are forgotten
		return []*v1.Erasure{{Id: id, State: v1.Erasure_COMPLETE}}, nil
	}
	return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
		"topic %s has no erasure %d: if the topic was restored or recovered, erase the key again", t.Name, id)
}

func erasureToProto(e compaction.Erasure) *v1.Erasure {
	out := &v1.Erasure{
		Id: e.ID, State: v1.Erasure_REWRITING, RequestTime: rpc.Timestamp(e.RequestTime), KeptObjects: e.KeptObjects,
		UnreachedBuckets: e.UnreachedBuckets,
		Marker: map[compaction.MarkerState]v1.Erasure_Marker{
			compaction.MarkerKept: v1.Erasure_KEPT, compaction.MarkerNone: v1.Erasure_NONE,
			compaction.MarkerExpiring: v1.Erasure_EXPIRING, compaction.MarkerRemoved: v1.Erasure_REMOVED,
		}[e.MarkerState],
	}
	if e.Request != 0 {
		out.RemovedRecords = &e.Removed
	}
	if e.CompleteTime != 0 {
		out.State, out.CompleteTime = v1.Erasure_COMPLETE, rpc.Timestamp(e.CompleteTime)
	} else if e.Rewritten {
		out.State = v1.Erasure_PURGING
	} else if e.Search == compaction.SearchRunning {
		out.State = v1.Erasure_SEARCHING
	}
	return out
}

// listOutOfReach describes where copies of a topic's erased records can remain. Tenants see it, so
// it names no bucket, broker or other topic.
func listOutOfReach(st *root.State, t *metadata.Topic) (out []string) {
	// Each completion examines all of the topic's objects, so the last count covers earlier
	// erasures.
	var last compaction.Remains
	if n := len(t.Compaction.Erasures) - len(t.Compaction.Incomplete()); n > 0 {
		last = t.Compaction.Erasures[n-1].Remains
	}
	if last.KeptObjects > 0 {
		out = append(out, fmt.Sprintf("%d of the topic's objects, which a restored topic reads or the metadata "+
			"does not list: see `malachi sweep --dry-run`", last.KeptObjects))
	}
	if last.UnreachedBuckets > 0 {
		out = append(out, fmt.Sprintf("%d of the cluster's other buckets, if the topic once used them: "+
			"see `malachi tiering status`", last.UnreachedBuckets))
	}
	if slices.ContainsFunc(t.Ranges(), func(r *metadata.Range) bool { return r.Restored }) {
		out = append(out, "files and objects with records that a restore or a cluster recovery left out")
	}
	if t.Partitions.Mirror.Cluster != "" {
		out = append(out, "the source that this topic was copied from")
	}
	if t.RestoreTime != 0 {
		out = append(out, "the bucket that this topic was restored from")
	}
	if slices.ContainsFunc(st.Buckets, func(b root.Bucket) bool { return b.MovedTo != "" }) {
		out = append(out, "the former location of a moved bucket")
	}
	if len(st.Removed) > 0 {
		out = append(out, "the disks of removed brokers")
	}
	return append(out,
		"old object versions, if the bucket has versioning or soft delete",
		"interrupted uploads to Google Cloud Storage or Azure, for up to a week",
		"dead-letter topics, mirrors, and topics that were copied or restored from this one",
		"exports, backups, bucket replicas, disk snapshots and freed disk blocks")
}

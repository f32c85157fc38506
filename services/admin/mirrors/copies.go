package mirrors

import (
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
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// The limits of one request.
const (
	maxTopics  = 1000
	maxBatches = 4096
	maxGroups  = 1000
)

const (
	// batchMemory estimates the state of one append.
	batchMemory = 2 << 10
	// concurrency limits the metadata reads and writes of one request at a time.
	concurrency = 32
)

// CopyBatches appends batches to mirrors.
func (s *Service) CopyBatches(ctx context.Context, req *v1.CopyBatchesRequest) (*v1.CopyBatchesResponse, error) {
	if err := admitBatches(ctx, req); err != nil {
		return nil, err
	}
	copies := make([]produce.Copy, len(req.GetBatches()))
	highest := make([]int32, len(req.GetTopics())) // partition of each topic
	for i, b := range req.GetBatches() {
		h, err := batch.CheckCopied(b.GetBatch(), b.GetPartition())
		if err != nil {
			return nil, &rpc.Error{Reason: v1.Reason_INVALID_BATCH, Text: fmt.Sprint("batch ", i), Cause: err}
		}
		copies[i] = produce.Copy{Partition: b.GetPartition(), Data: b.GetBatch(), Header: h}
		highest[b.GetTopicIndex()] = max(highest[b.GetTopicIndex()], b.GetPartition())
	}
	topics, refusals := make([]*metadata.Topic, len(highest)), make([]error, len(highest))
	each.Run(len(topics), concurrency, func(i int) {
		topics[i], refusals[i] = s.findCopying(ctx, req.GetTopics()[i], req.GetUids()[i], highest[i])
	})

	out := &v1.CopyBatchesResponse{Errors: map[int32]*v1.ProduceError{}}
	var accepted []produce.Copy
	var indexes []int32 // of accepted, in the request
	for i, b := range req.GetBatches() {
		if refusal := refusals[b.GetTopicIndex()]; refusal != nil {
			out.Errors[int32(i)] = describeError(refusal)
			continue
		}
		copies[i].Topic = topics[b.GetTopicIndex()]
		accepted, indexes = append(accepted, copies[i]), append(indexes, int32(i))
	}
	for i, err := range s.deps.Append(ctx, accepted) {
		if err != nil {
			out.Errors[indexes[i]] = describeError(err)
		}
	}
	return out, nil
}

// admitBatches checks the limits of a request. Checking a batch decompresses it, so the decoded
// sizes are reserved and charged first.
func admitBatches(ctx context.Context, req *v1.CopyBatchesRequest) error {
	topics, batches := len(req.GetTopics()), len(req.GetBatches())
	if topics > maxTopics || topics != len(req.GetUids()) || batches > maxBatches {
		return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"send at most %d batches for at most %d topics, and the UID of each topic", maxBatches, maxTopics)
	}
	decoded, largest := 0, 0
	for i, b := range req.GetBatches() {
		hasTopic := b.GetTopicIndex() >= 0 && int(b.GetTopicIndex()) < topics
		if !hasTopic || b.GetPartition() < 0 || b.GetPartition() >= partition.Max {
			return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "batch %d names no topic or partition", i)
		}
		h, _ := batch.ParseHeader(b.GetBatch()) // CheckCopied reports a failure
		decoded += batch.HeaderSize + int(h.PlainBytes)
		largest = max(largest, int(h.PlainBytes))
	}
	if decoded > storage.LimitRequest.Max {
		return fmt.Errorf("uncompressed %w", storage.LimitRequest.Exceeded(decoded))
	}
	ticket := admission.From(ctx)
	if err := ticket.CheckHealth(); err != nil {
		return err
	}
	if err := ticket.Reserve(ctx, largest+batches*batchMemory); err != nil {
		return err
	}
	ticket.Charge(decoded)
	return nil
}

// findCopying is readCopying, unless the cache has the mirror and its partition. If the cache has
// missed a promotion, the primaries refuse the batches once the promotion has sealed their ranges.
func (s *Service) findCopying(ctx context.Context, name, uid string, number int32) (*metadata.Topic, error) {
	t, isCached := s.cp.CachedTopic(name)
	if isCached && t.UID.String() == uid && t.ExplainNotCopying() == "" && int(number) < t.Partitions.Count {
		return t, nil
	}
	return s.readCopying(ctx, name, uid)
}

func describeError(err error) *v1.ProduceError {
	code, text, detail, _ := rpc.Describe(err)
	return &v1.ProduceError{Code: code.String(), Message: text, Detail: detail}
}

// CopyGroups stores or deletes the offsets of the source's groups.
func (s *Service) CopyGroups(ctx context.Context, req *v1.CopyGroupsRequest) (*v1.CopyGroupsResponse, error) {
	groups := req.GetGroups()
	if len(groups) > maxGroups {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%d groups: send at most %d", len(groups), maxGroups)
	}
	t, err := s.readTopic(ctx, req.GetTopic(), req.GetUid()) // also makes the cached groups current
	if err != nil {
		return nil, err
	}
	change := metadata.GroupChange{
		TopicName: t.Name, Topic: t.UID, Owner: metadata.OwnerOf(admission.From(ctx).User()),
		FollowsPromotion: req.GetAfterPromotion() && t.Partitions.Mirror.State == partition.Promoted,
	}
	if !change.FollowsPromotion && t.ExplainNotCopying() != "" {
		return nil, fmt.Errorf("%s: %w", t.ExplainNotCopying(), storage.ErrConflict)
	}
	errs := make([]error, len(groups))
	each.Run(len(groups), concurrency, func(i int) { errs[i] = s.copyGroup(ctx, t, change, groups[i]) })
	out := &v1.CopyGroupsResponse{Errors: map[string]*v1.ProduceError{}}
	for i, err := range errs {
		if err != nil {
			out.Errors[groups[i].GetGroup()] = describeError(err)
		}
	}
	return out, nil
}

// copyGroup deletes a group, or stores the offsets that differ. They are not limited to the
// mirror's end: a consumer that moves early waits there, and repeats nothing.
func (s *Service) copyGroup(
	ctx context.Context, t *metadata.Topic, change metadata.GroupChange, g *v1.CopiedGroup,
) error {
	name := g.GetGroup()
	if name == mirror.ReportGroup {
		return fmt.Errorf("group %s holds the mirror's own reports: %w", name, storage.ErrInvalid)
	}
	var changed group.Offsets
	stored := s.cp.CachedGroup(metadata.GroupID{Topic: t.UID, Name: name})
	for _, p := range g.GetOffsets() {
		o := group.Offset{Partition: p.GetPartition(), Next: p.GetOffset(), Metadata: string(p.GetMetadata())}
		if stored == nil || stored.Offsets.Find(o.Partition) != o {
			changed = append(changed, o)
		}
	}
	isInvalid := func(o group.Offset) bool { return o.Partition < 0 || int(o.Partition) >= t.Partitions.Count }
	switch {
	case g.GetDeleted() && len(g.GetOffsets()) > 0:
		return fmt.Errorf("a deleted group must have no offsets: %w", storage.ErrInvalid)
	case stored != nil && !stored.Copied: // the state machine checks this again, atomically
		return group.ErrMoved
	case g.GetDeleted() && stored == nil, !g.GetDeleted() && len(changed) == 0:
		return nil
	case len(changed) > t.Partitions.Count || slices.ContainsFunc(changed, isInvalid):
		return fmt.Errorf("topic %s has only %d partitions so far: %w", t.Name, t.Partitions.Count, storage.ErrInvalid)
	}
	// A member here has fetched the stored offset. If it restarts before its first commit, a newer
	// one would make it skip records, and so could the lack of one.
	members, err := s.cp.ReadKafkaGroup(ctx, name)
	if err != nil {
		return err
	}
	if members.CountMembers() > 0 {
		return rpc.Fail(v1.Reason_GROUP_HAS_MEMBERS, nil,
			"the group has members in this cluster: stop them to copy its newer offsets")
	}
	change.Group = name
	change.Change = group.Change{Kind: group.Store, Offsets: changed, Copies: true}
	if g.GetDeleted() {
		change.Kind = group.Delete
	}
	_, err = s.cp.ChangeGroup(ctx, change)
	if errors.Is(err, group.ErrNoGroup) { // a concurrent or repeated deletion
		return nil
	}
	return err
}

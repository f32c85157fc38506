package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/admin/resize"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// SplitRange replaces a range by its halves.
func (s *Service) SplitRange(ctx context.Context, req *v1.SplitRangeRequest) (*v1.SplitRangeResponse, error) {
	ranges, err := s.replaceRanges(ctx, req.GetTopic(), req.GetRange())
	return &v1.SplitRangeResponse{Ranges: ranges}, err
}

// MergeRanges replaces two sibling ranges with their union.
func (s *Service) MergeRanges(ctx context.Context, req *v1.MergeRangesRequest) (*v1.MergeRangesResponse, error) {
	if len(req.GetRanges()) != 2 {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%d ranges to merge: want two sibling ranges",
			len(req.GetRanges()))
	}
	ranges, err := s.replaceRanges(ctx, req.GetTopic(), req.GetRanges()...)
	if err != nil {
		return nil, err
	}
	return &v1.MergeRangesResponse{Range: ranges[0]}, nil
}

func (s *Service) replaceRanges(ctx context.Context, name string, named ...string) ([]*v1.Range, error) {
	t, err := s.readTopic(ctx, name)
	if err != nil {
		return nil, err
	}
	old := make([]*metadata.Range, len(named))
	for i, text := range named {
		if old[i] = findRange(t, text); old[i] == nil {
			return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
				"topic %s has no range %.120q: see malachi range list %s", t.Name, text, t.Name)
		}
	}
	slices.SortFunc(old, func(a, b *metadata.Range) int {
		return int(int64(a.Slice.First()>>32) - int64(b.Slice.First()>>32))
	})
	if len(old) == 2 {
		if _, halves := old[0].Slice.MergeWith(old[1].Slice); !halves {
			return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
				"ranges %d and %d are not siblings: their slices are %s and %s",
				old[0].ID.Seq, old[1].ID.Seq, old[0].Slice, old[1].Slice)
		}
	}
	ids := make([]storage.RangeID, len(old))
	for i, r := range old {
		ids[i] = r.ID
	}
	next, err := s.deps.Peers.Replace(ctx, ids...)
	if err != nil {
		return nil, fmt.Errorf("topic %s: %w", name, err)
	}
	uid := t.UID
	if t, err = s.readTopic(ctx, name); err == nil && t.UID != uid {
		err = fmt.Errorf("topic %s was deleted meanwhile: %w", name, storage.ErrTopicNotFound)
	}
	if err != nil {
		return nil, err
	}
	into := make([]*metadata.Range, 0, len(next))
	for _, id := range next {
		if r := t.Range(id); r != nil {
			into = append(into, r)
		}
	}
	return s.rangesOf(ctx, t, into), nil
}

// validateResize checks the numbers of ranges and partitions in a request.
func validateResize(req *v1.UpdateTopicRequest) error {
	if n := req.GetMinRanges(); req.MinRanges != nil && (n < 1 || n > metadata.MaxActiveRanges) {
		return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "min_ranges %d: want 1 to %d", n, metadata.MaxActiveRanges)
	}
	switch n := req.GetRanges(); {
	case req.Ranges == nil:
	case metadata.ValidRanges(int64(n)) != nil:
		return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%d ranges: want a power of two, 1 to %d",
			n, metadata.MaxActiveRanges)
	case req.GetKafkaPartitions() > 0:
		return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "give either ranges or Kafka partitions")
	}
	return metadata.ValidPartitions(int64(req.GetKafkaPartitions()))
}

// checkNotResizingMirror leaves the partitions of a mirror to its copier.
func (s *Service) checkNotResizingMirror(ctx context.Context, req *v1.UpdateTopicRequest) error {
	if req.Ranges == nil && req.KafkaPartitions == nil {
		return nil
	}
	t, err := s.readTopic(ctx, req.GetName())
	if err != nil || (req.Ranges == nil && int(req.GetKafkaPartitions()) == t.Partitions.Count) {
		return err
	}
	return t.CheckNotMirror()
}

// checkNoOpenTransaction refuses to partition an elastic topic while Kafka producers have staged
// records for it. Those are routed by key, so they could end up apart from their key's later ones.
func (s *Service) checkNoOpenTransaction(ctx context.Context, t *metadata.Topic) error {
	table, err := s.deps.ControlPlane.ReadTransactions(ctx)
	for r := range table.Unfinished("") {
		if !r.Native && r.FindTarget(t.UID) != nil {
			return fmt.Errorf("a Kafka transaction is writing to topic %s: stop its producers, and convert the topic "+
				"when `malachi transaction list` no longer shows it: %w", t.Name, storage.ErrConflict)
		}
	}
	return err
}

// resizeTopic gives a topic the partitions and then the ranges that a request asks for.
func (s *Service) resizeTopic(
	ctx context.Context, t *metadata.Topic, req *v1.UpdateTopicRequest,
) (*v1.UpdateTopicResponse, error) {
	// An ACL allows adding partitions, but not a conversion. Its request has changed nothing yet.
	if req.GetKafkaPartitions() > 0 && t.Partitions.Count == 0 {
		if err := admission.From(ctx).Authorize(ctx, access.Manage, t.Name); err != nil {
			return nil, err
		}
	}
	if n := int(req.GetKafkaPartitions()); n > t.Partitions.Count { // before any range is merged
		if err := s.deps.ControlPlane.CheckPartitions(ctx, t.Name, n); err != nil {
			return nil, err
		}
	}
	if req.GetKafkaPartitions() > 0 && t.Partitions.Count == 0 && t.Transactions.Has(topicconfig.Output) {
		if err := s.checkNoOpenTransaction(ctx, t); err != nil {
			return nil, err
		}
	}
	job := resize.Job{
		Topic: t, Coordinator: s.deps.Peers, ReadTopic: s.readTopic,
		Guard: s.deps.GuardLayout, GuardConversion: s.deps.GuardConversion,
	}
	var err error
	if req.KafkaPartitions != nil {
		err = job.Run(ctx, resize.ToPartitions(int(req.GetKafkaPartitions())))
	}
	if err == nil && req.Ranges != nil {
		err = job.Run(ctx, resize.ToRanges(int(req.GetRanges())))
	}
	if err == nil { // last, so that a resize that is refused leaves no minimum
		job.Topic, err = s.setMinRanges(ctx, job.Topic, req)
	}
	if err != nil {
		return nil, err
	}
	return &v1.UpdateTopicResponse{Topic: s.describeTopic(ctx, job.Topic), Splits: job.Splits, Merges: job.Merges}, nil
}

// checkMinRanges refuses a minimum that cannot apply, before the request has changed anything.
func (s *Service) checkMinRanges(ctx context.Context, req *v1.UpdateTopicRequest) error {
	if req.MinRanges == nil {
		return nil
	}
	t, err := s.readTopic(ctx, req.GetName())
	if err != nil {
		return err
	}
	if req.GetKafkaPartitions() > 0 || (t.IsPinned() && req.KafkaPartitions == nil) {
		return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"min_ranges applies only to elastic topics, because Kafka partitions never merge")
	}
	return nil
}

// setMinRanges stops automatic merges at the number of ranges that a request asks for, if any.
func (s *Service) setMinRanges(
	ctx context.Context, t *metadata.Topic, req *v1.UpdateTopicRequest,
) (*metadata.Topic, error) {
	n := int(cmp.Or(req.GetMinRanges(), req.GetRanges()))
	if t.IsPinned() { // the conversion has merged the ranges that were asked for
		n = 1
	}
	if n == 0 || n == max(t.MinRanges, 1) {
		return t, nil
	}
	return s.deps.ControlPlane.SetMinRanges(ctx, t, n)
}

// describeLastDecision returns the last automatic split or merge of a topic, or nil.
func describeLastDecision(ctx context.Context, t *metadata.Topic) *v1.AutomaticResize {
	d := t.LastDecision
	if d == nil {
		return nil
	}
	toSeeGroups := access.Need{Actions: []access.Action{access.View, access.Consume, access.Manage}, Name: t.Name}
	return &v1.AutomaticResize{
		Time: rpc.Timestamp(d.Time), Cause: v1.AutomaticResize_Cause(d.Cause),
		RangesBefore: int32(d.RangesBefore), RangesAfter: int32(d.RangesAfter),
		Reason: d.Explain(admission.From(ctx).Permits(toSeeGroups)),
	}
}

// namePartitioner returns Topic.partitioner of the API.
func namePartitioner(t *metadata.Topic) string {
	if t.Partitions.Count == 0 && t.Partitions.Partitioner == partition.XXHash {
		return ""
	}
	return t.Partitions.Partitioner.String()
}

// findRange looks up a range by id, or by sequence number in the newest timeline. It returns nil if
// there is none.
func findRange(t *metadata.Topic, text string) *metadata.Range {
	if id, err := storage.ParseRangeID(text); err == nil {
		return t.Range(id)
	}
	seq, err := strconv.ParseUint(text, 10, 32)
	if err != nil || len(t.Owners()) == 0 {
		return nil
	}
	return t.Range(storage.RangeID{Topic: t.UID, Timeline: t.Owners()[0].ID.Timeline, Seq: uint32(seq)})
}

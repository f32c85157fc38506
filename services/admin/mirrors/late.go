package mirrors

import (
	"cmp"
	"context"
	"fmt"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// AppendLateBatch appends records that the source has beyond the copy. mirror.Late explains why a
// failure at any step is safe.
func (s *Service) AppendLateBatch(
	ctx context.Context, req *v1.AppendLateBatchRequest,
) (*v1.AppendLateBatchResponse, error) {
	c, err := s.admitLate(ctx, req)
	if err != nil {
		return nil, err
	}
	ends, err := requireCopiedEnds(c.Topic)
	if err != nil {
		return nil, err
	}
	if int(c.Partition) >= len(ends) {
		return nil, fmt.Errorf("topic %s has no partition %d: %s: %w", c.Topic.Name, c.Partition,
			mirror.AdvisePartitions(c.Topic.Name, int(c.Partition)+1), storage.ErrConflict)
	}
	if err := s.checkOlderValues(ctx, c.Topic, req.GetAccept()); err != nil {
		return nil, err
	}
	stored := cmp.Or(s.findReports(c.Topic), &group.Group{})
	late := mirror.FindLate(stored, c.Partition, ends[c.Partition])
	claim, err := late.Claim(int64(c.Header.Base), int64(c.Header.End()))
	level := s.cp.CachedState().Level
	claimed := claim.ToOffset(c.Partition, level)
	if err == nil {
		err = s.storeLate(ctx, c, stored.Offsets.Find(c.Partition).Next, claimed)
	}
	if err != nil {
		return nil, err
	}
	records, err := s.deps.AppendLate(ctx, c, claim.Claimed)
	if err == nil {
		err = s.storeLate(ctx, c, claimed.Next, claim.Confirm().ToOffset(c.Partition, level))
	}
	if err != nil {
		return nil, err
	}
	return &v1.AppendLateBatchResponse{NextOffset: claim.Claimed, RecordCount: int32(records)}, nil
}

// checkOlderValues asks for consent if a topic takes the last record of a key for its value. It
// asks even if nothing has been written since the promotion, because a write can precede any batch.
func (s *Service) checkOlderValues(ctx context.Context, t *metadata.Topic, accept []string) error {
	state, err := s.cp.ReadState(ctx)
	if err != nil {
		return err
	}
	var needs []consent.Need
	if p, _ := state.PolicyOf(t); p.Compaction || p.KeyIndex || len(t.Compaction.Erasures) > 0 {
		needs = append(needs, consent.Need{Word: consent.OlderValues, Loss: fmt.Sprintf(
			"a late record replaces any value, deletion or erasure that its key has had in topic %s since the "+
				"promotion: to choose among the records, read them in the source, and produce them here", t.Name)})
	}
	return consent.Check(accept, needs...)
}

// admitLate checks a request, and reads its topic. The cached groups are then current too.
func (s *Service) admitLate(ctx context.Context, req *v1.AppendLateBatchRequest) (c produce.Copy, err error) {
	c = produce.Copy{Partition: req.GetPartition(), Data: req.GetBatch()}
	if c.Partition < 0 {
		return c, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "the partition is negative")
	}
	h, _ := batch.ParseHeader(c.Data) // CheckCopied reports a failure
	// The records are decompressed, put into a new batch, and compressed again.
	if err := admitDecoded(ctx, int(h.PlainBytes), 3*int(h.PlainBytes)+batchMemory); err != nil {
		return c, err
	}
	c.Header, err = batch.CheckCopied(c.Data, c.Partition)
	if err != nil {
		return c, &rpc.Error{Reason: v1.Reason_INVALID_BATCH, Cause: err}
	}
	c.Topic, err = s.readTopic(ctx, req.GetTopic(), req.GetUid())
	return c, err
}

// storeLate fails with storage.ErrConflict if a concurrent call has claimed another span.
func (s *Service) storeLate(ctx context.Context, c produce.Copy, replaced int64, next group.Offset) error {
	return s.changeGroup(ctx, c.Topic, mirror.ReportGroup, group.Change{
		Kind: group.Store, Offsets: group.Offsets{next},
		Replaced: group.Offsets{{Partition: c.Partition, Next: replaced}},
	})
}

func (s *Service) listLate(t *metadata.Topic, copiedEnds []int64) (ends, claims []int64) {
	stored := s.findReports(t)
	for number, end := range copiedEnds {
		late := mirror.FindLate(stored, int32(number), end)
		ends, claims = append(ends, late.End), append(claims, late.Claimed)
	}
	return ends, claims
}

package mirrors

import (
	"cmp"
	"context"
	"fmt"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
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
		return nil, fmt.Errorf("topic %s has no partition %d: add it with "+
			"`malachi topic update --kafka-partitions`: %w", c.Topic.Name, c.Partition, storage.ErrConflict)
	}
	stored := cmp.Or(s.findReports(c.Topic), &group.Group{})
	late := mirror.FindLate(stored, c.Partition, ends[c.Partition])
	claim, err := late.Claim(int64(c.Header.Base), int64(c.Header.End()))
	if err == nil {
		err = s.storeLate(ctx, c, stored.Offsets.Find(c.Partition).Next, claim)
	}
	if err != nil {
		return nil, err
	}
	records, err := s.deps.AppendLate(ctx, c, claim.Claimed)
	if err == nil {
		err = s.storeLate(ctx, c, claim.Claimed, claim.Confirm())
	}
	if err != nil {
		return nil, err
	}
	return &v1.AppendLateBatchResponse{NextOffset: claim.Claimed, RecordCount: int32(records)}, nil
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
func (s *Service) storeLate(ctx context.Context, c produce.Copy, replaced int64, next mirror.Late) error {
	return s.changeGroup(ctx, c.Topic, mirror.ReportGroup, group.Change{
		Kind: group.Store, Offsets: group.Offsets{next.ToOffset(c.Partition)},
		Replaced: group.Offsets{{Partition: c.Partition, Next: replaced}},
	})
}

func (s *Service) listLateEnds(t *metadata.Topic, copiedEnds []int64) (ends []int64) {
	stored := s.findReports(t)
	for number, end := range copiedEnds {
		ends = append(ends, mirror.FindLate(stored, int32(number), end).End)
	}
	return ends
}

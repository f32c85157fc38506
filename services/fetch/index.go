package fetch

import (
	"context"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/keyindex"
)

const (
	// skipCost is the least that a skip counts for: the size of the smallest batch.
	skipCost = storage.BatchHeaderBytes
	// A read by key takes one batch at first, and after the index has skipped sparseOffsets.
	// Otherwise its reads double, so that a frequent key is read as fast as by a scan.
	sparseOffsets = 1024
)

// skipByIndex moves p towards end, over the offsets that the key index rules out. It reports
// whether p has moved.
func (s *Service) skipByIndex(
	ctx context.Context, b *pageBuilder, r *metadata.Range, p *frontier.Position, end storage.Offset,
) bool {
	if s.deps.Narrow == nil || !b.opts.Filter.HasKey() || b.skippedTo == *p {
		return false
	}
	if r.Open == nil || (b.onlyGrown && !s.deps.Replicas.Grown(r.Open, p.Offset)) {
		end = min(end, r.SealedEnd.Next())
	}
	q := keyindex.Query{
		Span: keyindex.Span{From: p.Offset, To: end}, Position: storage.PositionOfKey(b.opts.Filter.Key),
	}
	b.indexed = s.deps.Narrow(ctx, p.Range, &q)
	b.scanned, b.sparseSince = b.scanned+q.Cost, b.sparseSince+q.Cost
	if q.From == p.Offset {
		return false
	}
	b.scanned += skipCost
	if q.From-p.Offset >= sparseOffsets {
		b.sparseSince = b.scanned
	}
	p.Offset = q.From
	b.skippedTo, b.scanEnded = *p, b.budget.spend(skipCost+q.Cost)
	return true
}

// skipByIndex moves a tail back over the offsets that the key index rules out.
func (b *backwardReader) skipByIndex(ctx context.Context, t *rangeTail) {
	if b.s.deps.Narrow == nil || b.key == nil {
		return
	}
	q := keyindex.Query{
		Span:     keyindex.Span{From: t.r.FirstVisible(), To: t.offset},
		Position: storage.PositionOfKey(b.key), Backward: true,
	}
	b.s.deps.Narrow(ctx, t.r.ID, &q)
	if t.offset-q.To >= sparseOffsets {
		t.readRecords, t.readBytes = 0, 0
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	t.offset, b.readBytes = q.To, b.readBytes+q.Cost
}

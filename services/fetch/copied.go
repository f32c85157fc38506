package fetch

import (
	"context"
	"math"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// checkCopied fails a lookup that has found a mirror's record, unless no other partition can have a
// later one of its key. Append times show the order of the copy, and not that of the source.
//
// It uses the page's scanner, so m must not alias that scanner's buffer.
func (p *lastPage) checkCopied(ctx context.Context, walk *backwardReader, in *metadata.Range, m *filter.Match) error {
	isLookup := p.count == 1 && len(p.records) == 0 && p.isByKey()
	if !isLookup || !in.Partition.Copied {
		return nil
	}
	t := walk.topic
	// A range's first position identifies its partition, even after a conversion.
	searched := map[storage.Position]bool{in.Slice.First(): true}
	others := walk.fork(func(r *metadata.Range) bool { return searched[r.Slice.First()] })
	for {
		tail, err := others.findNewest(ctx, math.MaxInt)
		if err != nil || tail == nil {
			return err
		}
		other, err := p.scanLastBatch(ctx, others, tail)
		switch {
		case err != nil:
			return err
		case other == nil && p.scanned >= maxScanBytes:
			return rpc.Fail(v1.Reason_CONFLICT, map[string]string{"topic": t.Name},
				"topic %s has copied records, so a lookup must search all its partitions, and they are too large for "+
					"that: set key_index in its policy, or read the key with `malachi get --history`", t.Name)
		case other == nil:
		case m.Record.Tombstone && other.Record.Tombstone: // the key is deleted in either order
			searched[tail.r.Slice.First()] = true
			others.moveTo(tail, tail.r.FirstVisible())
		default:
			return rpc.Fail(v1.Reason_CONFLICT, map[string]string{"topic": t.Name},
				"the source of topic %s has the key in partitions %d and %d, which have no order: read both records "+
					"with `malachi get --history`, and write the right value again after the promotion",
				t.Name, in.Partition.Number, tail.r.Partition.Number)
		}
	}
}

// scanLastBatch returns the last match in the batch before a tail's offset, or nil. It moves the
// tail before that batch.
func (p *lastPage) scanLastBatch(ctx context.Context, walk *backwardReader, t *rangeTail) (*filter.Match, error) {
	h := t.last().Header
	data, err := walk.readLastBatch(ctx, t)
	if err != nil {
		return nil, err
	}
	from := max(h.Base, t.r.FirstVisible())
	found, err := p.scanner.ScanLast(&h, data, from, t.offset, 1)
	p.scanned += scanCost(p.scanner, &h)
	walk.moveTo(t, from)
	return found.Last(), err
}

// fork returns a reader at b's position that passes over some ranges.
func (b *backwardReader) fork(skips func(*metadata.Range) bool) *backwardReader {
	out := &backwardReader{
		s: b.s, topic: b.topic, replicas: b.replicas, mayMatchIn: b.mayMatchIn, key: b.key, skips: skips,
		cursorKey: b.cursorKey,
	}
	for _, t := range b.tails {
		out.tails = append(out.tails, out.newTail(t.r, t.offset))
	}
	return out
}

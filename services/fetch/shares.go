package fetch

import (
	"context"
	"math"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// Normally, the first range with a backlog fills a page, and the next page starts at the next
// range. In a shared page, each range with a backlog has an equal share instead. That costs a read
// and a decoded batch for each range, so it is only for consumers that are slower than their
// fetches.

// maxShares limits the ranges that share a page.
var maxShares = sizes.Get("fetch.max-shares", 32)

// maxSharedBytes limits the decoded batches of a shared page, which it keeps until it is sent.
const maxSharedBytes = 16 << 20

// sharer is a Sink that can end the turn of a range within a batch.
type sharer interface {
	// divide sets the size of each following turn to one of so many parts of the remaining room.
	divide(parts int)
	// beginTurn makes the sink Full after one part, until endTurn. That reports if the part was
	// used.
	beginTurn()
	endTurn() (isUsed bool)
}

// shares is the state of a shared page.
type shares struct {
	sink      sharer // nil if the page is not shared
	turnBytes int    // how much to read at a time, or 0 for no limit
	// unfinished has the indexes of the positions that have used their share in this round.
	unfinished []int
}

// beginRound divides the rest of the page among some ranges, if it is shared. Scarce memory is not
// spent on batches of which little is used.
func (b *pageBuilder) beginRound(ranges int) {
	b.shares = shares{}
	sink, ok := b.sink.(sharer)
	if !ok || !b.opts.Part.Shared || ranges < 2 || b.memoryLimit < math.MaxInt {
		return
	}
	parts := min(ranges, maxShares)
	sink.divide(parts)
	b.shares = shares{sink: sink, turnBytes: max(b.room()/parts, 1)}
}

// readShare is readPosition for the share of the position with index i.
func (s *Service) readShare(ctx context.Context, t *metadata.Topic, f *frontier.Frontier, i int, b *pageBuilder) error {
	if r := t.Range(f.Positions[i].Range); r != nil && b.shares.sink != nil {
		// The bucket is read in chunks that are as large as a page. With small shares of many
		// ranges, the cache would drop each chunk before its next use. Such a range therefore ends
		// the shares.
		if seg := r.SegmentAt(f.Positions[i].Offset); seg != nil && len(seg.Replicas) == 0 {
			b.shares.sink, b.shares.turnBytes = nil, 0
		}
	}
	if b.shares.sink == nil {
		return s.readPosition(ctx, t, f, &f.Positions[i], b)
	}
	b.shares.sink.beginTurn()
	err := s.readPosition(ctx, t, f, &f.Positions[i], b)
	if b.shares.sink.endTurn() {
		b.shares.unfinished = append(b.shares.unfinished, i)
	}
	return err
}

// shareRest gives the room that is left after the first round to the ranges that have more records.
func (s *Service) shareRest(ctx context.Context, t *metadata.Topic, f *frontier.Frontier, b *pageBuilder) {
	for round := b.shares.unfinished; len(round) > 0; round = b.shares.unfinished {
		b.beginRound(len(round))
		for _, i := range round {
			// The page has records, so a failure is left for the next fetch to report.
			if b.full() || b.isOverdue() || s.readShare(ctx, t, f, i, b) != nil {
				return
			}
		}
	}
}

// turn is the share of one range in a protoPage.
type turn struct {
	isActive             bool
	parts                int
	records, bytes       int // its size
	endRecords, endBytes int // the size of the page at which it ends
}

func (p *protoPage) divide(parts int) {
	p.turn = turn{
		parts: parts, records: max((p.req.records-p.records)/parts, 1), bytes: max((p.maxBytes-p.bytes)/parts, 1),
	}
}

func (p *protoPage) beginTurn() {
	p.turn.isActive = true
	p.turn.endRecords, p.turn.endBytes = p.records+p.turn.records, p.bytes+p.turn.bytes
}

func (p *protoPage) isTurnUsed() bool {
	return p.turn.isActive && (p.records >= p.turn.endRecords || p.bytes >= p.turn.endBytes)
}

func (p *protoPage) endTurn() (isUsed bool) {
	isUsed = p.isTurnUsed()
	p.turn.isActive = false
	p.ended = p.ended || p.decoded >= maxSharedBytes
	return isUsed
}

package fetch

import (
	"context"
	"math"
	"time"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// tailsPerRound is how many positions share one call to each primary. A full page wastes the rest.
var tailsPerRound = sizes.Get("fetch.tails-per-round", 512)

// Tails reads many remote open segments in one round trip. See router.InZone for the contracts.
type Tails interface {
	ReadTails(
		ctx context.Context, open []*metadata.Segment, from []storage.Offset, maxBytes, maxRecords int, inZone bool,
	) ([]wire.End, [][]reader.Batch)
	IsStreamed(seg *metadata.Segment) bool
	FindLocalEnd(seg *metadata.Segment, from storage.Offset) (_ storage.End, ok bool)
	ReadBelow(
		ctx context.Context, seg *metadata.Segment, from storage.Offset, committed storage.End, maxBytes int,
		alloc func(n int) []byte,
	) ([]reader.Batch, storage.End, error)
}

// tail is what the current pass knows of a remote open segment. The pass began after the request,
// so an end from the primary covers every write that it had acknowledged by then. A long poll can
// take the end from a watch instead: see findWatchedEnd.
type tail struct {
	end storage.End
	err error
	// batches start at from. Their memory is reserved.
	from    storage.Offset
	batches []reader.Batch
}

// findOpen returns the open segment that a position is in, or nil.
func findOpen(t *metadata.Topic, p frontier.Position) *metadata.Segment {
	if r := t.Range(p.Range); r != nil && r.Open != nil && p.Offset >= r.Open.Base {
		return r.Open
	}
	return nil
}

// findRemote returns the open segment whose primary a read from p would call, or nil.
func (s *Service) findRemote(t *metadata.Topic, p frontier.Position, b *pageBuilder) *metadata.Segment {
	seg := findOpen(t, p)
	if seg == nil || seg.Primary() == s.deps.Self || b.unresponsive[seg.Primary()] != nil {
		return nil
	}
	if p.Offset >= b.opts.Part.endOffset(t, p) || !b.wants(t, p) {
		return nil
	}
	return seg
}

// gatherTails sets b.tails for n positions, in rotation from first.
func (s *Service) gatherTails(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, first, n int, b *pageBuilder,
) {
	b.tails = map[storage.SegmentID]tail{}
	var open []*metadata.Segment
	var from []storage.Offset
	var unchanged []frontier.Position // according to their watches
	for k := range n {
		i := (first + k) % len(f.Positions)
		if b.skips(t, f, i) {
			continue
		}
		p := f.Positions[i]
		seg := s.findRemote(t, p, b)
		if seg == nil {
			continue
		}
		end, ok := s.findWatchedEnd(seg, p.Offset, b)
		if !ok {
			open, from = append(open, seg), append(from, p.Offset)
			continue
		}
		b.tails[seg.ID] = tail{end: end}
		if !b.opts.continuesReading() {
			unchanged = append(unchanged, p)
		}
	}
	open, from = s.addUnchanged(t, unchanged, open, from)
	// For one segment, a plain read takes one call too.
	if len(open) == 0 || (len(open) == 1 && !s.deps.Tails.IsStreamed(open[0])) {
		return
	}
	room := max(b.room(), 0)
	// A scan keeps no batches, and scarce memory is not spent on batches that may go unused.
	if b.scanner != nil || b.memoryLimit < math.MaxInt {
		room = 0
	}
	began := time.Now()
	ends, batches := s.deps.Tails.ReadTails(ctx, open, from, room, b.opts.records, b.ticket.Zone() != "")
	size := 0
	for _, got := range batches {
		size += sumBytes(got)
	}
	if !b.buffers.ReserveResponse(b.ticket.CostOf(size)) {
		clear(batches) // each range is then read on its own, which can wait for memory
	}
	for i, seg := range open {
		b.tails[seg.ID] = tail{ends[i].Committed, ends[i].Err, from[i], batches[i]}
		b.noteUnresponsive(seg.Primary(), began, ends[i].Err)
	}
}

// addUnchanged adds the positions whose primaries are asked anyway, if a stream has their ends. A
// watch is half a round trip late, and the question takes another half to arrive. The records of
// that time would otherwise wait for the next fetch, which takes two more round trips.
func (s *Service) addUnchanged(
	t *metadata.Topic, unchanged []frontier.Position, open []*metadata.Segment, from []storage.Offset,
) ([]*metadata.Segment, []storage.Offset) {
	if len(unchanged) == 0 {
		return open, from
	}
	isAsked := map[storage.BrokerID]bool{}
	for _, seg := range open {
		isAsked[seg.Primary()] = true
	}
	for _, p := range unchanged {
		if seg := findOpen(t, p); isAsked[seg.Primary()] && s.deps.Tails.IsStreamed(seg) {
			open, from = append(open, seg), append(from, p.Offset)
		}
	}
	return open, from
}

// continuesReading reports whether the caller is certain to get the records that a page leaves out:
// a group member with its next poll, and a stream or a window with its next page.
func (o *Options) continuesReading() bool { return o.Part.Cursor != nil || o.isStream || o.isFiller }

// findWatchedEnd returns the end up to which a long poll can read a segment without calling its
// primary. What arrives from now on is for the next pass, or each range could add a round trip.
func (s *Service) findWatchedEnd(seg *metadata.Segment, at storage.Offset, b *pageBuilder) (_ storage.End, ok bool) {
	switch {
	case !b.onlyGrown:
		return 0, false
	case !s.deps.Replicas.Grown(seg, at):
		return storage.EndBefore(at), true
	case !b.opts.continuesReading():
		// The watch can lack the newest writes. This caller may fetch only once, so it gets either
		// nothing of a range, or all of it.
		return 0, false
	}
	return s.deps.Tails.FindLocalEnd(seg, at)
}

// readSegment is pageBuilder.readAt, but does not ask a primary again for what the pass knows.
func (s *Service) readSegment(
	ctx context.Context, b *pageBuilder, seg *metadata.Segment, at storage.Offset,
) ([]reader.Batch, storage.End, error) {
	known, ok := b.tails[seg.ID]
	switch {
	case !ok || (known.err == nil && known.end < storage.EndBefore(at)): // a key index can be ahead
		return b.readAt(ctx, s.chooseReplicas(b.ticket).Read, seg, at)
	case known.err != nil || !known.end.Holds(at):
		return nil, known.end, known.err
	case at == known.from && len(known.batches) > 0:
		return known.batches, known.end, nil
	}
	return b.readAt(ctx, func(
		ctx context.Context, seg *metadata.Segment, at storage.Offset, maxBytes int, alloc func(n int) []byte,
	) ([]reader.Batch, storage.End, error) {
		return s.deps.Tails.ReadBelow(ctx, seg, at, known.end, maxBytes, alloc)
	}, seg, at)
}

// isGathered reports whether a pass with tails can read from p without a further call. A pass that
// has waited long for one primary thus still delivers what the others have sent.
func (s *Service) isGathered(t *metadata.Topic, p frontier.Position, b *pageBuilder) bool {
	seg := findOpen(t, p)
	if seg == nil || len(b.tails) == 0 {
		return false
	}
	known, ok := b.tails[seg.ID]
	return seg.Primary() == s.deps.Self || (ok && (len(known.batches) > 0 || !known.end.Holds(p.Offset)))
}

func sumBytes(batches []reader.Batch) (n int) {
	for i := range batches {
		n += len(batches[i].Data)
	}
	return n
}

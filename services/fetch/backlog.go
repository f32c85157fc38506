package fetch

import (
	"context"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// Backlog counts the records after a position. Lost records are not counted.
type Backlog struct {
	Records uint64 // still readable
	Expired uint64 // offsets deleted by retention
	// Incomplete: Records lacks an open segment whose end is unknown.
	Incomplete bool
}

// ReadEnds asks the primaries of topics for the ends of their open segments.
func (s *Service) ReadEnds(ctx context.Context, topics ...*metadata.Topic) wire.Ends {
	var open []*metadata.Segment
	for _, t := range topics {
		for _, r := range t.Ranges() {
			if r.Open != nil {
				open = append(open, r.Open)
			}
		}
	}
	if len(open) == 0 {
		return nil
	}
	return s.deps.Replicas.ReadEnds(ctx, open)
}

// CountBacklog counts a range's records from an offset on. Those of its open segment count only if
// ends has its end.
func CountBacklog(r *metadata.Range, from storage.Offset, ends wire.Ends) Backlog {
	b := Backlog{Expired: dropUnusedOffsets(countOffsets(from, r.FirstVisible()))}
	from = max(from, r.FirstVisible())
	b.Records = countOffsets(from, r.SealedEnd.Next())
	for i := len(r.Sealed) - 1; i >= 0; i-- {
		seg := r.Sealed[i]
		b.Records -= countLost(seg, from)
		if seg.IsSparse() && seg.Base < from && seg.Loss() == nil {
			rest := countOffsets(from, seg.End.Next())
			records := countOffsets(seg.Base, seg.End.Next()) - seg.CountControls()
			b.Records -= rest - min(rest, records)
		}
		if seg.Base < from {
			break // its first control batch is before from, and the offsets of any others are unknown
		}
		if seg.Loss() == nil { // otherwise they may be among the lost offsets
			b.Records -= seg.CountControls()
		}
	}
	if r.Open == nil {
		return b
	}
	end, found := ends[r.Open.ID]
	if b.Incomplete = !found || end.Err != nil; !b.Incomplete {
		b.Records += countOpen(end, r.Open.Base, max(from, r.Open.Base))
	}
	return b
}

// countOpen counts the committed records of an open segment from one of its offsets on.
// For a mirror, the result is an upper bound unless from is the base.
func countOpen(end wire.End, base, from storage.Offset) uint64 {
	offsets := countOffsets(base, end.Committed.Next())
	n := min(countOffsets(from, end.Committed.Next()), offsets-min(offsets, end.Unused))
	for _, o := range end.Controls {
		if o >= from && end.Committed.Holds(o) {
			n--
		}
	}
	return n
}

func countOffsets(from, to storage.Offset) uint64 { return uint64(max(from, to) - from) }

// countLost counts the offsets of a sealed segment, from an offset on, that are
// recorded as lost.
func countLost(seg *metadata.Segment, from storage.Offset) uint64 {
	loss := seg.Loss()
	if loss == nil {
		return 0
	}
	n := countOffsets(max(from, loss.From), seg.End.Next())
	for _, p := range loss.Regions {
		n += countOffsets(max(from, p.Base), min(p.Base+storage.Offset(p.Records), loss.From))
	}
	return n
}

// dropUnusedOffsets removes from a count of expired offsets the spans that the
// metadata skips after a loss of unknown size. Retention deletes their entries,
// so only their size identifies them. A position may lie a little way into one.
func dropUnusedOffsets(n uint64) uint64 {
	const span = 1 << 40
	spans := (n + span/2) / span
	return n - min(n, spans*span)
}

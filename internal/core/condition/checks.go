package condition

import (
	"slices"
	"sync"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/storage/producers"
)

// Checks holds the undecided checks of one open segment. The zero value is ready. While there are
// none, it does no work and holds no memory.
type Checks struct {
	byPosition map[storage.Position][]*Check
}

var decoders = sync.Pool{New: func() any { return &batch.Decoder{} }}

// Segment is the state of an open segment.
type Segment struct {
	Base storage.Offset
	Next storage.Offset // follows the last append
	// Tail holds any number of the batches that directly precede Next, oldest first.
	Tail [][]byte
}

// Begin starts a check. The caller must End it.
func (s *Checks) Begin(cond Condition, seg Segment) *Check {
	c := &Check{condition: cond, position: storage.PositionOfKey(cond.Key), tail: seg.Tail}
	c.Unread = keyindex.Query{Span: keyindex.Span{From: seg.Base, To: seg.Next}, Position: c.position, Backward: true}
	if h := cond.History; h != nil {
		c.last.id = h.LastID
		c.Unread.From = h.End.Next()
	}
	if s.byPosition == nil {
		s.byPosition = map[storage.Position][]*Check{}
	}
	s.byPosition[c.position] = append(s.byPosition[c.position], c)
	return c
}

// End removes a check, which can then admit no new batch. It is idempotent.
func (s *Checks) End(c *Check) {
	rest := slices.DeleteFunc(s.byPosition[c.position], func(other *Check) bool { return other == c })
	if len(rest) > 0 {
		s.byPosition[c.position] = rest
		return
	}
	delete(s.byPosition, c.position)
	if len(s.byPosition) == 0 {
		*s = Checks{}
	}
}

// Admit reports whether a batch may proceed like an unconditional one, for which c is nil. It must
// be appended before the lock is released. It may follow an uncommitted record, because a failover
// that discards the record discards the batch too.
func (s *Checks) Admit(c *Check, table *producers.Table, h *batch.Header) bool {
	if c == nil {
		return true
	}
	// A stored request has made its own condition false, so its retry is left to deduplication.
	if verdict, _ := table.Classify(h); verdict != producers.New {
		return true
	}
	if c.newer.end != 0 {
		c.last = c.newer
	}
	switch {
	case !slices.Contains(s.byPosition[c.position], c): // it may have missed an append
		c.unknown = true
	case c.last.end == 0 && (c.condition.History == nil || c.Unread.Len() > 0):
		c.unknown = true
	case c.last.id != c.condition.LastID:
		c.mismatch = true
	default:
		return true
	}
	s.End(c)
	return false
}

// Record must be called with every appended data batch, after it is stamped. It ends own, the
// batch's check, unless that is nil.
func (s *Checks) Record(own *Check, h *batch.Header, b []byte) {
	if own != nil {
		s.End(own)
	}
	if !s.mayWatch(h) {
		return
	}
	last, err := s.findLastRecords(b)
	if err != nil { // any key may have changed
		*s = Checks{}
		return
	}
	for _, checks := range s.byPosition {
		for _, c := range checks {
			if r := last[string(c.condition.Key)]; r != nil {
				c.newer = *r
			}
		}
	}
}

// mayWatch reports whether the position of any check lies within the bounds of a batch.
func (s *Checks) mayWatch(h *batch.Header) bool {
	if s.byPosition == nil || (h.Lowest == h.Highest && !h.Pinned) {
		return s.byPosition[h.Lowest] != nil
	}
	for p := range s.byPosition {
		if mayHold(h, p) {
			return true
		}
	}
	return false
}

// findLastRecords returns the last record of each key in a batch whose position has a check.
func (s *Checks) findLastRecords(b []byte) (map[string]*record, error) {
	d := decoders.Get().(*batch.Decoder)
	defer decoders.Put(d)
	last := map[string]*record{}
	_, _ = d.Open(b) // Err reports a failure
	for r := new(batch.Record); d.Next(r); {
		if r.Key == nil || s.byPosition[storage.PositionOfKey(r.Key)] == nil {
			continue
		}
		found := last[string(r.Key)]
		if found == nil {
			found = &record{}
			last[string(r.Key)] = found
		}
		found.end, found.tombstone = storage.EndAfter(d.Offset(), 1), r.Tombstone
	}
	if len(last) == 0 || d.Err() != nil {
		return nil, d.Err()
	}
	// A decoder can compute only the ID of its current record, so the IDs need a second pass.
	_, _ = d.Open(b)
	for r := new(batch.Record); d.Next(r); {
		if found := last[string(r.Key)]; found != nil && found.end == storage.EndAfter(d.Offset(), 1) {
			found.id = d.ID(r)
		}
	}
	return last, d.Err()
}

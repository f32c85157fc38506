package replica

import (
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Traffic is what came into a range in a while, for the lower and the upper half of its slice.
type Traffic struct {
	Bytes, Records [2]uint64
}

// Plus is the sum of two.
func (t Traffic) Plus(o Traffic) Traffic {
	for half := range t.Bytes {
		t.Bytes[half] += o.Bytes[half]
		t.Records[half] += o.Records[half]
	}
	return t
}

// meter counts what a primary takes. The header of a batch says between which positions its records lie. Where that is in both halves only the records could tell how
// much belongs to each: of the ranges that somebody wants to know that of, one such batch at a time is kept, and stands for the others.
type meter struct {
	upper  storage.Position // where the upper half begins
	halves Traffic
	both   Traffic // the first of its numbers: of batches with records in both halves
	wanted bool
	sample []byte // such a batch, which nobody changes any more
}

func newMeter(s storage.Slice) meter { return meter{upper: s.First() + (s.Last()-s.First())/2 + 1} }

func (m *meter) countBatch(h *batch.Header, b []byte) {
	to, half := &m.halves, 0
	switch {
	case h.Lowest >= m.upper:
		half = 1
	case h.Highest >= m.upper:
		to = &m.both
		if m.wanted {
			m.sample, m.wanted = b, false
		}
	}
	to.Bytes[half] += uint64(len(b))
	to.Records[half] += uint64(h.Records)
}

// takeCounts gives what was counted since the last call, and begins anew. wanted: the next reader will want to know about both halves.
func (m *meter) takeCounts(wanted bool) meter {
	out := *m
	*m = meter{upper: m.upper, wanted: wanted}
	return out
}

// estimateTraffic shares out what came for both halves, by the example; without one, evenly.
func (m *meter) estimateTraffic() Traffic {
	if m.both.Records[0] == 0 {
		return m.halves
	}
	of := Traffic{Bytes: [2]uint64{1, 1}, Records: [2]uint64{1, 1}}
	var d batch.Decoder
	if h, err := d.Open(m.sample); err == nil {
		of = Traffic{}
		var r batch.Record
		for d.Next(&r) {
			half, at := 0, h.KeylessPosition()
			if r.Key != nil {
				at = storage.PositionOfKey(r.Key)
			}
			if at >= m.upper {
				half = 1
			}
			of.Bytes[half] += uint64(r.Bytes()) + 1 // a record takes room, however little it says
			of.Records[half]++
		}
	}
	share := func(n uint64, of [2]uint64) [2]uint64 {
		low := uint64(float64(n) * float64(of[0]) / float64(of[0]+of[1]))
		return [2]uint64{low, n - low}
	}
	return m.halves.Plus(Traffic{Bytes: share(m.both.Bytes[0], of.Bytes), Records: share(m.both.Records[0], of.Records)})
}

// Traffic is what came since the last call into the ranges that are served here; those that got nothing are left out. Of busy ones the next call tells the halves apart,
// whatever their batches are like. The caller gives busy away.
func (s *Service) Traffic(busy map[storage.RangeID]bool) map[storage.RangeID]Traffic {
	s.mu.Lock()
	out := s.pastTraffic
	s.pastTraffic, s.busy = map[storage.RangeID]Traffic{}, busy
	s.mu.Unlock()
	for _, p := range s.listPrimaries() {
		if t := p.takeTraffic(busy[p.id.Range]); t != (Traffic{}) {
			out[p.id.Range] = out[p.id.Range].Plus(t)
		}
	}
	return out
}

func (p *primary) takeTraffic(wanted bool) Traffic {
	p.mu.Lock()
	m := p.meter.takeCounts(wanted)
	p.mu.Unlock()
	return m.estimateTraffic()
}

// saveTraffic keeps what came into a segment that is not served any more for the next call of Traffic.
func (s *Service) saveTraffic(p *primary) {
	t := p.takeTraffic(false)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pastTraffic[p.id.Range] = s.pastTraffic[p.id.Range].Plus(t)
}

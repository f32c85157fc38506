package replica

import (
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Traffic is the volume written to a range in some period, for the lower and upper half of its
// slice.
type Traffic struct {
	Bytes, Records [2]uint64
}

// Plus returns the sum of t and o.
func (t Traffic) Plus(o Traffic) Traffic {
	for half := range t.Bytes {
		t.Bytes[half] += o.Bytes[half]
		t.Records[half] += o.Records[half]
	}
	return t
}

// meter counts a primary's traffic per half from the batch headers. A batch that spans both halves
// would have to be decoded, so for a busy range one such batch per period is kept as a sample for
// all.
type meter struct {
	upper  storage.Position // where the upper half begins
	halves Traffic
	both   Traffic // index 0 counts the batches that span both halves
	wanted bool
	sample []byte // one of those batches; immutable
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

// takeCounts returns and resets the counters. wanted requests a sample in the next period.
func (m *meter) takeCounts(wanted bool) meter {
	out := *m
	*m = meter{upper: m.upper, wanted: wanted}
	return out
}

// estimateTraffic divides the spanning batches between the halves according to the sample, or
// evenly without one.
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
			of.Bytes[half] += uint64(r.Bytes()) + 1 // an empty record also takes space
			of.Records[half]++
		}
	}
	share := func(n uint64, of [2]uint64) [2]uint64 {
		low := uint64(float64(n) * float64(of[0]) / float64(of[0]+of[1]))
		return [2]uint64{low, n - low}
	}
	return m.halves.Plus(Traffic{
		Bytes: share(m.both.Bytes[0], of.Bytes), Records: share(m.both.Records[0], of.Records),
	})
}

// Traffic returns the traffic since the last call for each range served here, omitting idle ranges.
// The ranges in busy are sampled in the next period. It takes ownership of busy.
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

// saveTraffic keeps the counts of a segment that is no longer served for the next call of Traffic.
func (s *Service) saveTraffic(p *primary) {
	t := p.takeTraffic(false)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pastTraffic[p.id.Range] = s.pastTraffic[p.id.Range].Plus(t)
}

package traffic

import (
	"math/bits"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Meter counts a primary's writes from the batch headers. On request, it also samples their keys.
type Meter struct {
	slice  storage.Slice
	total  Volume
	sample *sample // nil unless the range is sampled
}

// sample holds the keys of one period. A header gives the part of a batch whose keys are all in one
// part. Any other batch would have to be decoded, so the first one stands for all later ones with
// the same span: the whole slice, or the same half, quarter or eighth of it.
type sample struct {
	exact Keys
	spans [Parts]span // numbered as the nodes of a binary heap, from 1
}

type span struct {
	total Volume
	first []byte // immutable
}

// NewMeter returns a meter for the range with this slice.
func NewMeter(s storage.Slice) Meter { return Meter{slice: s} }

// StartSampling samples the keys until the next call of Take.
func (m *Meter) StartSampling() { m.sample = &sample{} }

// IsSampling reports whether the meter samples keys.
func (m *Meter) IsSampling() bool { return m.sample != nil }

// CountBatch counts an appended batch, and may keep it as a sample.
func (m *Meter) CountBatch(h *batch.Header, b []byte) {
	v := Volume{Bytes: uint64(len(b)), Records: uint64(h.Stored())}
	m.total = m.total.Plus(v)
	s := m.sample
	if s == nil {
		return
	}
	low, high := m.findPart(h.Lowest), m.findPart(h.Highest)
	if low == high {
		s.exact[low] = s.exact[low].Plus(v)
		return
	}
	ancestor := &s.spans[(Parts+low)>>bits.Len(uint(low^high))]
	ancestor.total = ancestor.total.Plus(v)
	if ancestor.first == nil {
		ancestor.first = b
	}
}

// findPart returns the part of the slice that holds a position. The bits of the slice's prefix are
// shifted out, so any position gives a valid index.
func (m *Meter) findPart(p storage.Position) int {
	return int(uint64(p) << m.slice.Depth >> (64 - Levels))
}

// Take returns a copy of the meter, and resets it. It is cheap, unlike Estimate.
func (m *Meter) Take() Meter {
	taken := *m
	*m = NewMeter(m.slice)
	return taken
}

// Estimate returns the counts. It decodes the sampled batches.
func (m *Meter) Estimate() Counts {
	if m.sample == nil || m.total == (Volume{}) {
		return Counts{Volume: m.total}
	}
	keys := m.sample.exact
	for _, s := range m.sample.spans {
		decoded, sum := m.countKeys(s.first)
		if sum.Records == 0 {
			continue
		}
		for i, part := range decoded {
			keys[i].Bytes += s.total.Bytes * part.Bytes / sum.Bytes
			// Rounding down would lose all records of a few small batches.
			keys[i].Records += (s.total.Records*part.Records + sum.Records/2) / sum.Records
		}
	}
	return Counts{Volume: m.total, Keys: &keys}
}

// countKeys counts the records of a batch, which may be nil, by part and in total.
func (m *Meter) countKeys(b []byte) (keys Keys, sum Volume) {
	if b == nil {
		return keys, sum
	}
	var d batch.Decoder
	h, err := d.Open(b)
	if err != nil { // the append has checked it
		return keys, sum
	}
	var r batch.Record
	for d.Next(&r) {
		at := h.KeylessPosition()
		if r.Key != nil {
			at = storage.PositionOfKey(r.Key)
		}
		v := Volume{Bytes: uint64(r.Bytes()) + 1, Records: 1} // an empty record also takes space
		part := m.findPart(at)
		keys[part], sum = keys[part].Plus(v), sum.Plus(v)
	}
	return keys, sum
}

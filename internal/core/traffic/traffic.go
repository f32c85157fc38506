// Package traffic measures how the writes to a range divide between its halves.
package traffic

import (
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Volume is what was written to a range in some period, for the lower and upper half of its
// slice.
type Volume struct {
	Bytes, Records [2]uint64
}

// Plus returns the sum of t and o.
func (t Volume) Plus(o Volume) Volume {
	for half := range t.Bytes {
		t.Bytes[half] += o.Bytes[half]
		t.Records[half] += o.Records[half]
	}
	return t
}

// Meter counts a primary's traffic per half from the batch headers. A batch that spans both halves
// would have to be decoded, so for a busy range one such batch per period is kept as a sample for
// all.
type Meter struct {
	// WantsSample keeps the next batch that spans both halves.
	WantsSample bool

	upper  storage.Position // where the upper half begins
	halves Volume
	both   Volume // index 0 counts the batches that span both halves
	sample []byte // one of those batches; immutable
}

// NewMeter returns a meter for the range with this slice.
func NewMeter(s storage.Slice) Meter { return Meter{upper: s.First() + (s.Last()-s.First())/2 + 1} }

// CountBatch counts an appended batch, and may keep it as the sample.
func (m *Meter) CountBatch(h *batch.Header, b []byte) {
	to, half := &m.halves, 0
	switch {
	case h.Lowest >= m.upper:
		half = 1
	case h.Highest >= m.upper:
		to = &m.both
		if m.WantsSample {
			m.sample, m.WantsSample = b, false
		}
	}
	to.Bytes[half] += uint64(len(b))
	to.Records[half] += uint64(h.Stored())
}

// TakeCounts returns and resets the counters. wanted requests a sample in the next period.
func (m *Meter) TakeCounts(wanted bool) Meter {
	out := *m
	*m = Meter{upper: m.upper, WantsSample: wanted}
	return out
}

// Estimate divides the spanning batches between the halves according to the sample, or
// evenly without one.
func (m *Meter) Estimate() Volume {
	if m.both.Records[0] == 0 {
		return m.halves
	}
	shares := Volume{Bytes: [2]uint64{1, 1}, Records: [2]uint64{1, 1}}
	var d batch.Decoder
	if h, err := d.Open(m.sample); err == nil {
		shares = Volume{}
		var r batch.Record
		for d.Next(&r) {
			half, at := 0, h.KeylessPosition()
			if r.Key != nil {
				at = storage.PositionOfKey(r.Key)
			}
			if at >= m.upper {
				half = 1
			}
			shares.Bytes[half] += uint64(r.Bytes()) + 1 // an empty record also takes space
			shares.Records[half]++
		}
	}
	share := func(n uint64, shares [2]uint64) [2]uint64 {
		low := uint64(float64(n) * float64(shares[0]) / float64(shares[0]+shares[1]))
		return [2]uint64{low, n - low}
	}
	return m.halves.Plus(Volume{
		Bytes: share(m.both.Bytes[0], shares.Bytes), Records: share(m.both.Records[0], shares.Records),
	})
}

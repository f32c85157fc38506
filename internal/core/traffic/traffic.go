// Package traffic measures the writes to ranges. A primary counts them with a Meter, and a
// coordinator turns the counts of all primaries into rates with a Table. It is pure.
package traffic

// A sample divides a range's slice into Parts equal parts, which is enough for Levels splits.
const (
	Levels = 4
	Parts  = 1 << Levels
)

// Volume is an amount of writes.
type Volume struct{ Bytes, Records uint64 }

// Plus returns the sum of v and o.
func (v Volume) Plus(o Volume) Volume { return Volume{v.Bytes + o.Bytes, v.Records + o.Records} }

// Rate is an amount of writes per second.
type Rate struct{ Bytes, Records float64 }

// Plus returns the sum of r and o.
func (r Rate) Plus(o Rate) Rate { return Rate{r.Bytes + o.Bytes, r.Records + o.Records} }

// Times returns r multiplied by a factor.
func (r Rate) Times(factor float64) Rate { return Rate{r.Bytes * factor, r.Records * factor} }

// Exceeds reports whether r has more bytes or more records than limit.
func (r Rate) Exceeds(limit Rate) bool { return r.Bytes > limit.Bytes || r.Records > limit.Records }

// Keys says how writes divide among the parts of a slice, in keyspace order. It is read-only.
type Keys [Parts]Volume

// Counts is what was written to a range in some period.
type Counts struct {
	Volume
	// Keys is nil unless the range was sampled. It can cover less than the whole Volume.
	Keys *Keys
}

// Plus returns the sum of c and o.
func (c Counts) Plus(o Counts) Counts {
	return Counts{Volume: c.Volume.Plus(o.Volume), Keys: addKeys(c.Keys, o.Keys)}
}

func addKeys(a, b *Keys) *Keys {
	switch {
	case a == nil:
		return b
	case b == nil:
		return a
	}
	var sum Keys
	for i := range sum {
		sum[i] = a[i].Plus(b[i])
	}
	return &sum
}

package copier

import "github.com/malachilog/malachi/storage"

// StillFor is how long a source's high watermark must not move before a promotion.
const StillFor = 5 * second

// Verdict says whether a partition may be promoted. Higher ones are further from it.
type Verdict uint8

// The verdicts.
const (
	Ready         Verdict = iota
	Settling              // the ends are equal, but not yet for StillFor
	Lagging               // the mirror lacks offsets
	InTransaction         // the source has an open transaction
	Moving                // the source has grown within StillFor
	Ahead                 // the source has lost offsets that the mirror has
)

// Promotion watches the ends of one partition. The zero value is ready.
type Promotion struct {
	isWatching, hasMoved bool
	high                 int64
	since                storage.Time
}

// StillAt returns when the source's last observed end will have stood still for StillFor.
func (p *Promotion) StillAt() storage.Time { return p.since + StillFor }

// Observe takes the mirror's end, and bounds that were read after it, between began and ended.
func (p *Promotion) Observe(began, ended storage.Time, end int64, source Bounds) Verdict {
	if !p.isWatching || source.High != p.high {
		*p = Promotion{isWatching: true, hasMoved: p.isWatching, high: source.High, since: ended}
	}
	isStill := began >= p.StillAt()
	switch {
	case end > source.High:
		return Ahead
	case p.hasMoved && !isStill:
		return Moving
	case source.Stable < source.High:
		return InTransaction
	case end < source.High:
		return Lagging
	case !isStill:
		return Settling
	}
	return Ready
}

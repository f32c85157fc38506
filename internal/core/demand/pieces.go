package demand

import (
	"math"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/storage"
)

// minShare is the part of the traffic that each half of a split must get. A range with one hot key
// would otherwise be split repeatedly without effect.
const minShare = 0.2

// keyWeights is a moving sum of the samples of a range. Only its proportions have a meaning.
type keyWeights [traffic.Parts]traffic.Rate

// observeKeys adds the samples of the ranges that a rule may soon split, and forgets the others.
func (h *History) observeKeys(t *Topic, step time.Duration) {
	earlier, hasGroupBehind := h.keys, h.hasGroupBehind()
	h.keys = nil
	decay := math.Exp(-float64(step) / float64(t.Policy.SplitAfter))
	for _, r := range t.Ranges {
		if h.streaks[r.ID] == nil && !hasGroupBehind {
			continue
		}
		weights := earlier[r.ID]
		if weights == nil {
			weights = &keyWeights{}
		}
		for i := range weights {
			weights[i] = weights[i].Times(decay)
			if r.Keys != nil {
				part := r.Keys[i]
				weights[i] = weights[i].Plus(traffic.Rate{Bytes: float64(part.Bytes), Records: float64(part.Records)})
			}
		}
		put(&h.keys, r.ID, weights)
	}
}

// put adds an entry to a map that may be nil. Most topics never need the maps of a History.
func put[K comparable, V any](m *map[K]V, key K, value V) {
	if *m == nil {
		*m = map[K]V{}
	}
	(*m)[key] = value
}

// piece is a range, or a range that planned splits would make, with its load in each part.
type piece struct {
	slice storage.Slice
	parts []traffic.Rate
}

// newPiece divides the load of a range among its parts as its sampled keys do. Without samples,
// all parts are zero, and no rule splits the piece.
func newPiece(slice storage.Slice, load traffic.Rate, weights *keyWeights) piece {
	p := piece{slice: slice, parts: make([]traffic.Rate, traffic.Parts)}
	total := sum(weights[:])
	if total.Bytes == 0 || total.Records == 0 {
		return p
	}
	for i, w := range weights {
		p.parts[i].Bytes = load.Bytes * w.Bytes / total.Bytes
		p.parts[i].Records = load.Records * w.Records / total.Records
	}
	return p
}

func sum(parts []traffic.Rate) (total traffic.Rate) {
	for _, part := range parts {
		total = total.Plus(part)
	}
	return total
}

// isEven reports whether each of two halves has its minimum share.
func isEven(low, high float64) bool { return low > 0 && min(low, high) >= minShare*(low+high) }

// planSplits splits pieces until there are room splits, or none is worth one. rank gets the loads
// of a piece's halves. It returns 0 if the piece should stay whole; higher ranks are split first.
func planSplits(pieces []piece, room int, rank func(low, high traffic.Rate) float64) (splits []storage.Slice) {
	for len(splits) < room {
		best, bestRank := -1, 0.0
		for i, p := range pieces {
			middle := len(p.parts) / 2
			if middle == 0 || p.slice.Depth == storage.MaxDepth {
				continue
			}
			if r := rank(sum(p.parts[:middle]), sum(p.parts[middle:])); r > bestRank {
				best, bestRank = i, r
			}
		}
		if best < 0 {
			break
		}
		p := pieces[best]
		low, high := p.slice.Halves()
		middle := len(p.parts) / 2
		pieces = slices.Replace(pieces, best, best+1, piece{low, p.parts[:middle]}, piece{high, p.parts[middle:]})
		splits = append(splits, p.slice)
	}
	return splits
}

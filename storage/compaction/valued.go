package compaction

import (
	"math/bits"

	"github.com/malachilog/malachi/storage"
)

// The bounds of a Valued, in words of 64 bits.
const minValuedWords, maxValuedWords = 1 << 13, 1 << 21

// Valued is a Bloom filter of the keys that have a value in any partition. A false positive only
// keeps a tombstone until a later pass, which hashes differently.
type Valued struct {
	words      []uint64
	multiplier uint64
}

// NewValued returns an empty filter of at most 16 MiB for a pass that reads this many offsets.
func NewValued(offsets uint64, pass uint32) *Valued {
	const golden = 0x9e3779b97f4a7c15
	return &Valued{make([]uint64, min(max(offsets, minValuedWords), maxValuedWords)), (2*uint64(pass) + 1) * golden}
}

// Add notes a key.
func (v *Valued) Add(key []byte) {
	word, mask := v.locate(key)
	*word |= mask
}

func (v *Valued) mayContain(key []byte) bool {
	word, mask := v.locate(key)
	return *word&mask == mask
}

func (v *Valued) locate(key []byte) (word *uint64, mask uint64) {
	i, rest := bits.Mul64(uint64(storage.PositionOfKey(key))*v.multiplier, uint64(len(v.words)))
	return &v.words[i], 1<<(rest>>58) | 1<<(rest>>52&63)
}

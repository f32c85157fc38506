package partition

import (
	"slices"

	"github.com/malachilog/malachi/storage"
)

// LevelChoice is the feature level that introduced Choice, FNV1a, and the times of a topic's
// changes.
const LevelChoice storage.Level = 21

// Choice says how a topic has got its partitioner. Its values are stored.
type Choice uint32

const (
	// Assumed means that a broker has picked it, or that the topic predates LevelChoice.
	Assumed Choice = iota
	// Open means that it has placed no key yet, so that another one moves none. A broker ends this
	// state before it places a key.
	Open
	// Chosen means that a user has named it.
	Chosen
)

// IsValid reports whether c is one of the choices.
func (c Choice) IsValid() bool { return c <= Chosen }

// HasDefaultPartitioner reports whether the topic uses XXHash although nobody has asked for that.
// Its Kafka producers can then have put a key into any partition.
func (t Topic) HasDefaultPartitioner() bool { return t.Partitioner == XXHash && t.Choice != Chosen }

// Fit finds the partitioner that has placed some keys. The zero value has seen none.
type Fit struct {
	// Keys counts the keys that were added.
	Keys    int
	matches [FNV1a + 1]int
}

// Add notes the keys of one batch in a partition. counts are the numbers of partitions that the
// topic can have had when it was written.
func (f *Fit) Add(keys [][]byte, number int32, counts []int) {
	f.Keys += len(keys)
	for p := range f.matches {
		if slices.ContainsFunc(counts, func(count int) bool {
			layout := Topic{Count: count, Partitioner: Partitioner(p)}
			return !slices.ContainsFunc(keys, func(key []byte) bool { return layout.HomeOf(key) != number })
		}) {
			f.matches[p] += len(keys)
		}
	}
}

// Best returns the first partitioner that explains all keys, or else XXHash.
func (f *Fit) Best() Partitioner { return Partitioner(max(slices.Index(f.matches[:], f.Keys), 0)) }

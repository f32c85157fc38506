package partition

import "slices"

// Choice says how a topic has got its partitioner. Its values are stored.
type Choice uint32

const (
	// Assumed means that a broker has picked it, or that the topic predates
	// storage.LevelPartitionerChoice.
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

// IsGuessed reports whether no user has named the partitioner. Below
// storage.LevelPartitionerChoice, only users set one, and that left no time.
func (t Topic) IsGuessed() bool {
	return t.HasDefaultPartitioner() || (t.Choice != Chosen && t.PartitionerTime != 0)
}

// IsFollowed reports whether the topic's writers can be assumed to use its partitioner. A guess
// holds only until a key contradicts it.
func (t Topic) IsFollowed() bool {
	return !t.HasDefaultPartitioner() && (!t.IsGuessed() || !t.HasMisplacedKeys())
}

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

// Best returns a partitioner that explains the most keys, or XXHash if that leaves over a quarter
// of them unexplained. It prefers Murmur2, also without any key, because the Kafka producers that
// are yet to come most likely use it.
func (f *Fit) Best() Partitioner {
	maxMatches := slices.Max(f.matches[:])
	switch {
	case 4*maxMatches < 3*f.Keys:
		return XXHash
	case f.matches[Murmur2] == maxMatches:
		return Murmur2
	}
	return Partitioner(slices.Index(f.matches[:], maxMatches))
}

// ListMisfits returns the partitioners that leave some keys unexplained.
func (f *Fit) ListMisfits() (m Misfits) {
	for p, matches := range f.matches {
		if matches < f.Keys {
			m |= 1 << p
		}
	}
	return m
}

// IsTied reports whether no partitioner explains more keys than each of the others.
func (f *Fit) IsTied() bool {
	ranked := slices.Sorted(slices.Values(f.matches[:]))
	return ranked[len(ranked)-1] == ranked[len(ranked)-2]
}

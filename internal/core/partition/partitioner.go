package partition

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"hash/fnv"
	"math"
	"math/bits"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Partitioner chooses the partition of a key. Its values are stored.
type Partitioner uint32

// The partitioners.
const (
	XXHash  Partitioner = iota // the partition whose slice holds the key
	Murmur2                    // the default of Kafka's Java client
	CRC32                      // the default of librdkafka
	FNV1a                      // the default of sarama
)

// PartitionerNames returns the names of the partitioners, in the order of their values.
func PartitionerNames() []string { return []string{"xxhash", "murmur2", "crc32", "fnv1a"} }

// ParsePartitioner is the inverse of String. An empty name means XXHash. Errors:
// storage.ErrInvalid.
func ParsePartitioner(name string) (Partitioner, error) {
	i := slices.Index(PartitionerNames(), name)
	if i < 0 && name != "" {
		return 0, fmt.Errorf("partitioner %.40q: want murmur2 (as in Java), crc32 (as in librdkafka), "+
			"fnv1a (as in sarama) or xxhash: %w", name, storage.ErrInvalid)
	}
	return Partitioner(max(i, 0)), nil
}

// IsValid reports whether p is one of the partitioners.
func (p Partitioner) IsValid() bool { return p <= FNV1a }

// String returns the name of a valid partitioner.
func (p Partitioner) String() string { return PartitionerNames()[min(p, FNV1a)] }

// HomeOf returns the partition that the topic's partitioner chooses for a key. Count must not be 0.
func (t Topic) HomeOf(key []byte) int32 { return t.Partitioner.place(key, t.Count) }

func (p Partitioner) place(key []byte, count int) int32 {
	switch p {
	case Murmur2:
		return int32(hashMurmur2(key) & math.MaxInt32 % uint32(count))
	case CRC32:
		return int32(crc32.ChecksumIEEE(key) % uint32(count))
	case FNV1a:
		hash := fnv.New32a()
		_, _ = hash.Write(key) // it never fails
		signed := int32(hash.Sum32()) % int32(count)
		return max(signed, -signed)
	}
	return Topic{Count: count}.NumberAt(storage.PositionOfKey(key))
}

// NumberAt returns the partition whose slice holds a position. Count must not be 0.
func (t Topic) NumberAt(p storage.Position) int32 {
	span := uint64(1) << bits.Len(uint(t.Count-1))
	number := bits.Reverse64(uint64(p)) % span
	if number >= uint64(t.Count) { // that half has not been split off
		number -= span / 2
	}
	return int32(number)
}

// hashMurmur2 is the 32-bit MurmurHash2 with Kafka's seed.
func hashMurmur2(b []byte) uint32 {
	const seed, multiplier = 0x9747b28c, 0x5bd1e995
	h := seed ^ uint32(len(b))
	for ; len(b) >= 4; b = b[4:] {
		word := binary.LittleEndian.Uint32(b) * multiplier
		h = h*multiplier ^ (word^word>>24)*multiplier
	}
	if len(b) > 0 {
		var rest [4]byte
		copy(rest[:], b)
		h = (h ^ binary.LittleEndian.Uint32(rest[:])) * multiplier
	}
	h = (h ^ h>>13) * multiplier
	return h ^ h>>15
}

package partition

import (
	"fmt"
)

// Misfits is a set of partitioners, each of which would have put some key into another partition
// than its writer did. Bit n stands for Partitioner n. It is stored.
type Misfits uint32

// AllMisfits has every partitioner.
const AllMisfits Misfits = 1<<(FNV1a+1) - 1

// Has reports whether a partitioner is in the set.
func (m Misfits) Has(p Partitioner) bool { return m&(1<<p) != 0 }

// HasMisplacedKeys reports whether a key is known to be outside the partition that native writers
// use for it. While the choice is open, they have not used any.
func (t Topic) HasMisplacedKeys() bool {
	return t.Count > 1 && t.Choice != Open && t.Misfits.Has(t.Partitioner)
}

// FindFitting returns a partitioner that no key has contradicted, and prefers the topic's own.
//
// Only that one is checked for each key. A key that contradicts it is checked against all, so the
// set grows at most once for each partitioner.
func (t Topic) FindFitting() (_ Partitioner, found bool) {
	for _, p := range [...]Partitioner{t.Partitioner, Murmur2, CRC32, FNV1a, XXHash} {
		if !t.Misfits.Has(p) {
			return p, true
		}
	}
	return 0, false
}

// DescribeMisplaced says what misplaced keys mean for a topic, and which partitioner to name.
func (t Topic) DescribeMisplaced(name string) string {
	advice := fmt.Sprintf("no partitioner fits all of its writers, so give them the same one, and name it with "+
		"`malachi topic update %s --partitioner NAME --accept moved-keys`", name)
	if p, found := t.FindFitting(); found && p != t.Partitioner {
		advice = fmt.Sprintf("%s fits those keys, so if its Kafka producers use it, run "+
			"`malachi topic update %s --partitioner %[1]s --accept moved-keys`, and otherwise name theirs",
			p, name)
	} else if found {
		advice = fmt.Sprintf("name the partitioner of its Kafka producers with `malachi topic update %s "+
			"--partitioner NAME --accept moved-keys`, which is murmur2 for Java, crc32 for librdkafka and fnv1a for "+
			"sarama", name)
	}
	return fmt.Sprintf("topic %s has keys in other partitions than its partitioner (%s) chooses, so consumers can "+
		"read the records of a key out of order: %s", name, t.Partitioner, advice)
}

// Check compares keys with the partitions that their writer chose. The zero value checks nothing.
type Check struct {
	// Found has the partitioners that the keys so far contradict. It stays empty while they fit the
	// partitioner that fitted before.
	Found Misfits

	fitting       Partitioner
	fewest, count int
}

// NewCheck returns a check for writers that believe in fewest to t.Count partitions.
func (t Topic) NewCheck(fewest int) Check {
	fitting, found := t.FindFitting()
	if t.Count < 2 || !found {
		return Check{}
	}
	return Check{fitting: fitting, fewest: fewest, count: t.Count}
}

// Add checks the key of a value. It must not be given tombstones, which belong wherever their key
// has a value.
func (c *Check) Add(key []byte, number int32) {
	// librdkafka spreads empty keys at random.
	if c.count == 0 || len(key) == 0 || (c.Found == 0 && c.fits(c.fitting, key, number)) {
		return
	}
	for p := range FNV1a + 1 {
		if !c.Found.Has(p) && !c.fits(p, key, number) {
			c.Found |= 1 << p
		}
	}
}

func (c *Check) fits(p Partitioner, key []byte, number int32) bool {
	return p.place(key, c.count) == number || c.fitsFormerCount(p, key, number)
}

func (c *Check) fitsFormerCount(p Partitioner, key []byte, number int32) bool {
	for count := max(c.fewest, int(number)+1); count < c.count; count++ {
		if p.place(key, count) == number {
			return true
		}
	}
	return false
}

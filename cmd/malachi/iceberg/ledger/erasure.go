package ledger

import (
	"bytes"
	"crypto/sha256"
	"time"
)

// Erasure asks to remove the earlier rows of a key. It holds only the key's digest.
type Erasure struct {
	Digest []byte `json:"sha256"`
	// MatchesText extends it to the rows whose key was decoded to this text.
	MatchesText bool `json:"matches_text,omitempty"`
	// Before is the `_sequence` of the first row that followed the request.
	Before int64 `json:"before"`
	// Marker is the ID of the erase marker. It is empty for a request by hand, and in version 1.
	Marker string `json:"marker,omitempty"`
	// Partition is the marker's Kafka partition, or nil.
	Partition *int64 `json:"partition,omitempty"`
	// AppendTime is the marker's. Version 1 has it only with a partition.
	AppendTime time.Time `json:"append_time,omitzero"`
	// Requested is when the table has learned of the erasure.
	Requested time.Time `json:"requested"`
}

// Equal reports whether two erasures are the same request, and remove the same rows.
func (e Erasure) Equal(other Erasure) bool {
	return bytes.Equal(e.Digest, other.Digest) && e.MatchesText == other.MatchesText && e.Before == other.Before &&
		e.Marker == other.Marker && e.Requested.Equal(other.Requested)
}

// DigestOf returns the value of Erasure.Digest for a key.
func DigestOf(key []byte) []byte {
	sum := sha256.Sum256(key)
	return sum[:]
}

// Row has the columns that decide whether a row is erased.
type Row struct {
	// Text and Bytes are nil if their column is null. A key with a schema has both.
	Text, Bytes []byte
	Sequence    int64
	Partition   int64 // -1 if the record was in no Kafka partition
	AppendTime  time.Time
}

// ErasureSet finds the rows that some erasures remove.
type ErasureSet struct {
	byDigest map[[sha256.Size]byte][]Erasure
	hasTexts bool
	// isUnordered means that a marker is in a Kafka partition.
	isUnordered bool
	matched     map[[sha256.Size]byte]bool
}

// NewErasureSet returns false if an erasure is malformed.
func NewErasureSet(erasures []Erasure) (_ *ErasureSet, ok bool) {
	s := &ErasureSet{byDigest: map[[sha256.Size]byte][]Erasure{}, matched: map[[sha256.Size]byte]bool{}}
	for _, e := range erasures {
		if len(e.Digest) != sha256.Size {
			return nil, false
		}
		digest := [sha256.Size]byte(e.Digest)
		s.byDigest[digest], s.hasTexts = append(s.byDigest[digest], e), s.hasTexts || e.MatchesText
		s.isUnordered = s.isUnordered || e.Partition != nil
	}
	return s, true
}

// RemovesLaterRows reports whether the set can remove records that are read after its markers. It
// is then complete only once the table has read its topic to the end again (INV-I2).
func (s *ErasureSet) RemovesLaterRows() bool { return s.isUnordered }

// Removes reports whether a row is erased (INV-I2).
func (s *ErasureSet) Removes(r *Row) bool {
	if r.Bytes == nil {
		return s.matches(r.Text, r, false)
	}
	// A marker names stored bytes. Another key can decode to the same text.
	return s.matches(r.Bytes, r, false) || (s.hasTexts && s.matches(r.Text, r, true))
}

func (s *ErasureSet) matches(key []byte, r *Row, isDecoded bool) bool {
	if key == nil {
		return false
	}
	digest := sha256.Sum256(key)
	for _, e := range s.byDigest[digest] {
		if (e.MatchesText || !isDecoded) && e.follows(r) {
			s.matched[digest] = true
			return true
		}
	}
	return false
}

// IsUnmatched reports whether the set erases a key, and Removes has found no row of it.
func (s *ErasureSet) IsUnmatched(key []byte) bool {
	digest := sha256.Sum256(key)
	return len(s.byDigest[digest]) > 0 && !s.matched[digest]
}

// follows reports whether the erasure came after a row. A key can be written again afterwards.
func (e Erasure) follows(r *Row) bool {
	if e.isOrderedWith(r.Partition) {
		return r.Sequence < e.Before
	}
	// Partitions have no mutual order, so a new record can be read before the marker of another
	// partition, and an old one after it. Only the time tells them apart.
	at := e.AppendTime.Truncate(time.Microsecond) // as in a row
	return r.AppendTime.Before(at) || (r.AppendTime.Equal(at) && r.Sequence < e.Before)
}

// isOrderedWith reports whether the topic orders the erasure and its key's records in a partition,
// which is -1 for none.
func (e Erasure) isOrderedWith(partition int64) bool {
	return e.Partition == nil || partition < 0 || partition == *e.Partition
}

// Package storage defines Malachi's core types: IDs, keyspace positions, offsets, limits, feature
// levels, and the errors that cross package boundaries. It does no I/O and imports no other Malachi
// package.
//
// All types are values. They are safe to copy, to compare with == where comparable, and to use from
// any goroutine.
package storage

import (
	"encoding/hex"
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"
)

// TopicUID identifies one incarnation of a topic. It is 128 random bits, so a topic that is
// recreated under the same name never sees the old data. The zero value means no topic.
type TopicUID [16]byte

// String is the uid as 32 lower-case hex digits.
func (u TopicUID) String() string { return hex.EncodeToString(u[:]) }

// IsZero reports whether u names no topic.
func (u TopicUID) IsZero() bool { return u == TopicUID{} }

// ParseTopicUID reads 32 hex digits.
func ParseTopicUID(s string) (TopicUID, error) {
	var u TopicUID
	if len(s) != 2*len(u) {
		return u, fmt.Errorf("topic uid %.40q: want %d hex digits", s, 2*len(u))
	}
	if _, err := hex.Decode(u[:], []byte(s)); err != nil {
		return TopicUID{}, fmt.Errorf("topic uid %q: want %d hex digits", s, 2*len(u))
	}
	return u, nil
}

// Timeline distinguishes a topic's history before and after a restore. The first timeline is 0;
// each restore generates a random one.
type Timeline uint64

// RangeID uniquely identifies a range. Seq increases per (topic, timeline) and is never reused.
type RangeID struct {
	Topic    TopicUID
	Timeline Timeline
	Seq      uint32
}

// String is "<topic uid>/<timeline in hex>-<seq>": a legal relative path, used for directories and
// object keys.
func (r RangeID) String() string {
	return fmt.Sprintf("%s/%016x-%d", r.Topic, uint64(r.Timeline), r.Seq)
}

// ParseRangeID parses the output of RangeID.String. It rejects anything else, including path
// traversal.
func ParseRangeID(s string) (RangeID, error) {
	invalid := func() (RangeID, error) {
		return RangeID{}, fmt.Errorf("range id %.80q: want <uid>/<timeline>-<seq>", s)
	}
	topic, rest, ok := strings.Cut(s, "/")
	if !ok {
		return invalid()
	}
	uid, err := ParseTopicUID(topic)
	if err != nil {
		return invalid()
	}
	tl, seq, ok := strings.Cut(rest, "-")
	if !ok || len(tl) != 16 {
		return invalid()
	}
	t, err := strconv.ParseUint(tl, 16, 64)
	if err != nil {
		return invalid()
	}
	n, err := strconv.ParseUint(seq, 10, 32)
	if err != nil {
		return invalid()
	}
	id := RangeID{Topic: uid, Timeline: Timeline(t), Seq: uint32(n)}
	if id.String() != s { // accept only the canonical form
		return invalid()
	}
	return id, nil
}

// ParseSegmentID parses the output of SegmentID.String: <uid>/<timeline>-<range>/<seq>.
func ParseSegmentID(s string) (SegmentID, error) {
	at := max(strings.LastIndexByte(s, '/'), 0)
	r, err := ParseRangeID(s[:at])
	if err == nil {
		var seq uint64
		if seq, err = strconv.ParseUint(strings.TrimPrefix(s[at:], "/"), 10, 32); err == nil {
			if id := (SegmentID{Range: r, Seq: uint32(seq)}); id.String() == s {
				return id, nil
			}
		}
	}
	return SegmentID{}, fmt.Errorf("segment id %.120q: want <uid>/<timeline>-<range>/<seq>", s)
}

// SegmentID uniquely identifies a segment. Seq increases per range and is never reused, even if a
// segment is abandoned.
type SegmentID struct {
	Range RangeID
	Seq   uint32
}

// String is "<range>/<seq>".
func (s SegmentID) String() string { return fmt.Sprintf("%s/%d", s.Range, s.Seq) }

// Offset is the zero-based index of a record (or control batch) in its range.
type Offset uint64

// End is an exclusive upper bound on offsets. All ends (durable, committed, sealed, cursor) are
// exclusive. The distinct type prevents accidental comparison with an Offset.
type End uint64

// MaxOffset is the largest offset a range can reach; appends beyond it are refused.
const MaxOffset = Offset(math.MaxInt64 - 1)

// Holds reports whether the record at o lies below e.
func (e End) Holds(o Offset) bool { return uint64(o) < uint64(e) }

// Next is the offset that the next record appended at e takes.
func (e End) Next() Offset { return Offset(e) }

// EndBefore is the end of everything that precedes o.
func EndBefore(o Offset) End { return End(o) }

// EndAfter is the end of n offsets that start at o.
func EndAfter(o Offset, n uint64) End { return End(uint64(o) + n) }

// Position is a point of the keyspace [0, 2^64).
type Position uint64

// PositionOfKey returns the key's position in the keyspace: its xxhash64 with seed 0.
func PositionOfKey(key []byte) Position { return Position(xxhash.Sum64(key)) }

// MaxDepth is the largest number of bits that a slice fixes.
const MaxDepth = 24

// Slice is the part of the keyspace whose top Depth bits equal Prefix. The zero value is the whole
// keyspace.
type Slice struct {
	Prefix uint32
	Depth  uint8
}

// Valid reports whether Depth is at most MaxDepth and Prefix has no bit beyond it.
func (s Slice) Valid() bool { return s.Depth <= MaxDepth && uint64(s.Prefix)>>s.Depth == 0 }

// First is the lowest position of the slice.
func (s Slice) First() Position {
	if s.Depth == 0 {
		return 0
	}
	return Position(uint64(s.Prefix) << (64 - s.Depth))
}

// Last is the highest position of the slice (inclusive: 2^64 does not fit).
func (s Slice) Last() Position {
	return s.First() | Position(math.MaxUint64>>s.Depth)
}

// Holds reports whether p lies in s.
func (s Slice) Holds(p Position) bool { return p >= s.First() && p <= s.Last() }

// Covers reports whether every position of t lies in s.
func (s Slice) Covers(t Slice) bool { return s.First() <= t.First() && t.Last() <= s.Last() }

// Overlaps reports whether s and t share a position.
func (s Slice) Overlaps(t Slice) bool { return s.Covers(t) || t.Covers(s) }

// Halves are the two slices that a split makes. It panics at MaxDepth: the caller checks it.
func (s Slice) Halves() (low, high Slice) {
	if s.Depth >= MaxDepth {
		panic("storage: slice at maximum depth has no halves")
	}
	return Slice{s.Prefix << 1, s.Depth + 1}, Slice{s.Prefix<<1 | 1, s.Depth + 1}
}

// MergeWith returns the parent slice of s and t, if they are its two halves.
func (s Slice) MergeWith(t Slice) (whole Slice, halves bool) {
	if s.Depth == 0 || s.Depth != t.Depth || s.Prefix^1 != t.Prefix {
		return Slice{}, false
	}
	return Slice{s.Prefix >> 1, s.Depth - 1}, true
}

// String is "prefix/depth", the prefix in binary ("-" for depth 0).
func (s Slice) String() string {
	if s.Depth == 0 {
		return "-/0"
	}
	return fmt.Sprintf("%0*b/%d", int(s.Depth), s.Prefix, s.Depth)
}

// BrokerID identifies a broker's data directory, not a machine or an address. It is 64 random bits,
// generated when the directory is initialized. Zero means no broker.
type BrokerID uint64

// String is 16 lower-case hex digits.
func (b BrokerID) String() string { return fmt.Sprintf("%016x", uint64(b)) }

// NodeID returns the number by which Kafka clients know the broker: the low 30 bits of its ID.
func (b BrokerID) NodeID() int32 { return int32(b & (1<<30 - 1)) }

// ParseBrokerID parses the output of BrokerID.String.
func ParseBrokerID(s string) (BrokerID, error) {
	n, err := strconv.ParseUint(s, 16, 64)
	if err != nil || len(s) != 16 || n == 0 {
		return 0, fmt.Errorf("broker id %.40q: want 16 hex digits, not all zero", s)
	}
	return BrokerID(n), nil
}

// ClusterID identifies a cluster. It is 128 random bits, generated at bootstrap.
type ClusterID [16]byte

// String is 32 lower-case hex digits.
func (c ClusterID) String() string { return hex.EncodeToString(c[:]) }

// IsZero reports whether c names no cluster.
func (c ClusterID) IsZero() bool { return c == ClusterID{} }

// ParseClusterID reads 32 hex digits.
func ParseClusterID(s string) (ClusterID, error) {
	u, err := ParseTopicUID(s)
	if err != nil {
		return ClusterID{}, fmt.Errorf("cluster id %.40q: want 32 hex digits", s)
	}
	return ClusterID(u), nil
}

// Boot counts a broker's process starts. It is incremented and fsynced before the broker serves
// requests.
type Boot uint64

// ProducerID names a producer's stream: 128 random bits for unnamed ones. The zero value means
// none.
type ProducerID [16]byte

// IsZero reports whether there is no producer id.
func (p ProducerID) IsZero() bool { return p == ProducerID{} }

// String is 32 lower-case hex digits.
func (p ProducerID) String() string { return hex.EncodeToString(p[:]) }

// Digest is a segment's data digest: a 64-bit chain over its batch headers, each of which holds its
// payload's CRC.
type Digest uint64

// Time is nanoseconds since the Unix epoch, UTC.
type Time int64

// Never is later than any other Time.
const Never Time = math.MaxInt64

// Add returns the time d nanoseconds after t, or Never if that overflows.
func (t Time) Add(d Time) Time {
	if d > 0 && t > Never-d {
		return Never
	}
	return t + d
}

// Input limits, in bytes unless noted. They are checked before any work or allocation. A record
// that exceeds one of the four limits of a record is large, and needs a topic that allows that.
const (
	MaxRecordBytes = 1 << 20 // key + value + headers of one record
	// BatchHeaderBytes is what a batch has before its payload: see package batch.
	BatchHeaderBytes = 112
	MaxBatchBytes    = 8 << 20  // header and payload, compressed or not: the uncompressed payload has the same bound
	MaxRequestBytes  = 8 << 20  // one API request
	MaxBatchRecords  = 1 << 16  // records of one batch
	MaxHeaders       = 64       // headers of one record
	MaxHeaderKey     = 256      // one header's key
	MaxKeyBytes      = 64 << 10 // a record's key
	MaxTopicName     = 249      // a topic's name
	MaxCursorBytes   = 256 << 10
	MaxInitialRanges = 256
)

// The limits of a large record. They are frozen with LevelLargeRecords.
const (
	// MaxLargeRecordBytes leaves room in a batch, and in a request, for the framing of the most
	// headers.
	MaxLargeRecordBytes = MaxBatchBytes - 256<<10
	MaxLargeKeyBytes    = 1 << 20
	// MaxLargeHeaders bounds the memory of a decoded record, because a header can be empty.
	MaxLargeHeaders = 1 << 14
)

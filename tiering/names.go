package tiering

import (
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// All of a cluster's keys start with its ID, so clusters can share a bucket; a restored cluster has
// a new ID. A key identifies a segment and an upload attempt, and is never reused.
//
// 	<cluster>/OWNER
// 	<cluster>/v1/<topic>/<timeline>-<range>/<base>-<segment>-<attempt>.seg
//
// The base offset has 20 digits, so listings are in offset order.

// ProtectedKey returns the key of the notice that a cluster has enforced access control.
func ProtectedKey(c storage.ClusterID) string { return hex.EncodeToString(c[:]) + "/PROTECTED" }

// OwnerKey returns the key of the notice that marks a cluster's prefix.
func OwnerKey(c storage.ClusterID) string { return hex.EncodeToString(c[:]) + "/OWNER" }

// Name holds the components of a segment's object key.
type Name struct {
	Segment storage.SegmentID
	Base    storage.Offset
	Attempt uint32
}

// SegmentPrefix returns the key prefix of a cluster's segments.
func SegmentPrefix(c storage.ClusterID) string { return hex.EncodeToString(c[:]) + "/v1/" }

// TopicPrefix returns the key prefix of a topic's segments.
func TopicPrefix(c storage.ClusterID, t storage.TopicUID) string {
	return SegmentPrefix(c) + t.String() + "/"
}

// OffsetPrefix returns the key prefix of a range's segments that begin at base. It sorts after the
// keys of all earlier segments.
func OffsetPrefix(c storage.ClusterID, r storage.RangeID, base storage.Offset) string {
	return fmt.Sprintf("%s%s/%020d-", SegmentPrefix(c), r, uint64(base))
}

// Key returns the object key.
func (n Name) Key(c storage.ClusterID) string {
	return fmt.Sprintf("%s%d-%d.seg", OffsetPrefix(c, n.Segment.Range, n.Base), n.Segment.Seq, n.Attempt)
}

// ParseKey is the strict inverse of Key. Objects whose keys do not parse must not be deleted.
func ParseKey(c storage.ClusterID, key string) (Name, error) {
	errInvalid := fmt.Errorf("object %.200q is not a segment of cluster %x: %w", key, c[:], storage.ErrInvalid)
	rest, ok := strings.CutPrefix(key, SegmentPrefix(c))
	at := strings.LastIndexByte(rest, '/')
	if !ok || at < 0 {
		return Name{}, errInvalid
	}
	r, err := storage.ParseRangeID(rest[:at])
	if err != nil {
		return Name{}, errInvalid
	}
	parts := strings.Split(strings.TrimSuffix(rest[at+1:], ".seg"), "-")
	if len(parts) != 3 {
		return Name{}, errInvalid
	}
	base, baseErr := strconv.ParseUint(parts[0], 10, 64)
	seq, seqErr := strconv.ParseUint(parts[1], 10, 32)
	attempt, attemptErr := strconv.ParseUint(parts[2], 10, 32)
	n := Name{
		Segment: storage.SegmentID{Range: r, Seq: uint32(seq)}, Base: storage.Offset(base), Attempt: uint32(attempt),
	}
	areNumbersValid := baseErr == nil && seqErr == nil && attemptErr == nil && attempt != 0
	// Comparing with Key rejects other spellings, such as extra zeros or a missing suffix. Malachi
	// did not write such an object.
	if !areNumbersValid || n.Key(c) != key {
		return Name{}, errInvalid
	}
	return n, nil
}

package page

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// Ref identifies a page within its range.
type Ref struct {
	First, Last uint32 // seqs of its first and last entry
	Hash        [sha256.Size]byte
}

// Prefix returns the key prefix of a cluster's pages.
func Prefix(c storage.ClusterID) string { return c.String() + "/p1/" }

// TopicPrefix returns the key prefix of a topic's pages.
func TopicPrefix(c storage.ClusterID, t storage.TopicUID) string { return Prefix(c) + t.String() + "/" }

// Key returns the object key of the page, as written by cluster c for range r.
func (ref Ref) Key(c storage.ClusterID, r storage.RangeID) string {
	return fmt.Sprintf("%s%s/%010d-%010d-%x.page", Prefix(c), r, ref.First, ref.Last, ref.Hash)
}

// ParseKey is the strict inverse of Key. Other keys yield storage.ErrInvalid.
func ParseKey(c storage.ClusterID, key string) (storage.RangeID, Ref, error) {
	rest := strings.TrimPrefix(key, Prefix(c))
	at := strings.LastIndexByte(rest, '/')
	if parts := strings.Split(strings.TrimSuffix(rest[at+1:], ".page"), "-"); at >= 0 && len(parts) == 3 {
		// A part that does not parse fails the comparison below.
		r, _ := storage.ParseRangeID(rest[:at])
		first, _ := strconv.ParseUint(parts[0], 10, 32)
		last, _ := strconv.ParseUint(parts[1], 10, 32)
		hash, _ := hex.DecodeString(parts[2])
		ref := Ref{First: uint32(first), Last: uint32(last)}
		copy(ref.Hash[:], hash)
		if first <= last && ref.Key(c, r) == key {
			return r, ref, nil
		}
	}
	return storage.RangeID{}, Ref{}, fmt.Errorf("object %.200q is not a page of cluster %s: %w",
		key, c, storage.ErrInvalid)
}

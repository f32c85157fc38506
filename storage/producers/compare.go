package producers

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage/batch"
)

// Contains reports whether the stored batch has all records of the resent one, in the same order.
// The stored batch may have more, because a resend can be split differently. Times are not
// compared: a broker gives a record without one the time of each attempt.
func Contains(stored, resent []byte) (bool, error) {
	var storedRecords, resentRecords batch.Decoder
	if _, err := storedRecords.Open(stored); err != nil {
		return false, err
	}
	if _, err := resentRecords.Open(resent); err != nil {
		return false, err
	}
	var a, b batch.Record
	for resentRecords.Next(&b) {
		for found := false; !found; found = sameContent(&a, &b) {
			if !storedRecords.Next(&a) {
				return false, storedRecords.Err()
			}
		}
	}
	return resentRecords.Err() == nil, resentRecords.Err()
}

// Digest identifies what Contains compares of a record.
type Digest [sha256.Size]byte

// DigestRecords returns the digest of each record of a batch.
func DigestRecords(b []byte) (out []Digest, _ error) {
	var d batch.Decoder
	var content []byte
	_, _ = d.Open(b) // Err reports a failure
	for r := new(batch.Record); d.Next(r); {
		content = fmt.Appendf(content[:0], "%t %t %t %d %d %s%s",
			r.Key == nil, r.Tombstone, r.Erase, len(r.Key), len(r.Value), r.Key, r.Value)
		for _, h := range r.Headers {
			content = fmt.Appendf(content, "%t %d %d %s%s", h.Null, len(h.Key), len(h.Value), h.Key, h.Value)
		}
		out = append(out, sha256.Sum256(content))
	}
	return out, d.Err()
}

func sameContent(a, b *batch.Record) bool {
	// A missing key differs from an empty key, which bytes.Equal does not detect.
	hasSameKey := (a.Key == nil) == (b.Key == nil) && bytes.Equal(a.Key, b.Key)
	hasSameFlags := a.Tombstone == b.Tombstone && a.Erase == b.Erase
	return hasSameKey && bytes.Equal(a.Value, b.Value) && hasSameFlags &&
		slices.EqualFunc(a.Headers, b.Headers, sameHeader)
}

func sameHeader(a, b batch.RecordHeader) bool {
	return bytes.Equal(a.Key, b.Key) && bytes.Equal(a.Value, b.Value) && a.Null == b.Null
}

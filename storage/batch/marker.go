package batch

// A record with headers cannot have the flag Erase, because released clients would reject it. Such
// an erase marker has a reserved producer instead. That is a part of its ID, which compaction
// keeps.

import (
	"bytes"
	"encoding/base64"

	"github.com/malachilog/malachi/storage"
)

// markerPrefix is long enough that no random producer ID has it.
const markerPrefix = "\xffMERASE\x01"

// MarkerProducer returns the producer of one erase marker. Clients cannot send it.
func MarkerProducer(random [8]byte) storage.ProducerID {
	return storage.ProducerID(append([]byte(markerPrefix), random[:]...))
}

// IsMarkerProducer reports whether an ID is reserved for erase markers.
func IsMarkerProducer(id storage.ProducerID) bool {
	return bytes.HasPrefix(id[:], []byte(markerPrefix))
}

// MayBeMarker reports whether only its ID or the topic's metadata can say if r is an erase marker.
func (r *Record) MayBeMarker() bool { return r.Tombstone && r.Key != nil && len(r.Headers) > 0 }

// IsMarkerID reports whether a record's ID is that of a MarkerProducer.
func IsMarkerID(id string) bool {
	b, err := base64.RawURLEncoding.DecodeString(id)
	return err == nil && len(b) > len(storage.ProducerID{}) && IsMarkerProducer(storage.ProducerID(b))
}

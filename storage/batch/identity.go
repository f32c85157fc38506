package batch

import (
	"encoding/base64"
	"encoding/binary"

	"github.com/malachilog/malachi/storage"
)

// Identities generates IDs for the records of a batch, unique within the topic. An ID is stable
// across reads, and duplicates from producer retries share it, even if the batch was split
// differently. Without a producer ID, it derives from the record's location and append time.
type Identities struct {
	header          *Header
	recordsSeen     uint64
	countByPosition map[storage.Position]uint64 // records so far at a position
}

// NewIdentities begins at the first record of a stamped batch.
func NewIdentities(h *Header) *Identities {
	return &Identities{header: h, countByPosition: map[storage.Position]uint64{}}
}

// Next returns the ID of r. Next or Skip must be called for every record of the batch, in order.
func (n *Identities) Next(r *Record) string {
	h, id := n.header, make([]byte, 0, 48)
	if h.Producer.IsZero() { // these IDs are always shorter, so the two forms cannot collide
		id = binary.BigEndian.AppendUint64(id, uint64(h.AppendTime))
		id = append(binary.AppendUvarint(id, uint64(h.Slice.Prefix)), h.Slice.Depth)
		id = binary.AppendUvarint(id, uint64(h.Base)+n.recordsSeen)
		n.recordsSeen++
		return base64.RawURLEncoding.EncodeToString(id)
	}
	// The record's index is not stable, because a retried batch may be split differently. Records
	// with the same position always stay together.
	at := n.positionOf(r)
	id = append(id, h.Producer[:]...)
	id = binary.BigEndian.AppendUint64(id, uint64(at))
	id = binary.AppendUvarint(id, uint64(h.Epoch))
	id = binary.AppendUvarint(id, h.Sequence)
	id = binary.AppendUvarint(id, n.countByPosition[at])
	n.countByPosition[at]++
	return base64.RawURLEncoding.EncodeToString(id)
}

// Skip passes over a record whose ID is not needed.
func (n *Identities) Skip(r *Record) {
	if n.header.Producer.IsZero() {
		n.recordsSeen++
	} else {
		n.countByPosition[n.positionOf(r)]++
	}
}

func (n *Identities) positionOf(r *Record) storage.Position {
	if r.Key == nil {
		return n.header.KeylessPosition()
	}
	return storage.PositionOfKey(r.Key)
}

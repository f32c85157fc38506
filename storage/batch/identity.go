package batch

import (
	"encoding/base64"
	"encoding/binary"

	"github.com/malachilog/malachi/storage"
)

const maxIDBytes = 48

// ID returns the ID of r, which must be the record that Next read last from a stamped batch. It
// need not be called for every record.
//
// An ID is unique within the topic and stable across reads. Duplicates from producer retries share
// it, even if the batch was split differently. Without a producer ID, it derives from the record's
// location and append time.
func (d *Decoder) ID(r *Record) string {
	h, id := &d.header, make([]byte, 0, maxIDBytes)
	switch {
	case h.hasOrigins():
		id = d.id
	case h.Kind == KindSparse:
		id = appendLaterID(id, d.plain[:copiedIDBytes], d.Offset()-h.Base)
	case h.Producer.IsZero(): // these IDs are always shorter, so the two forms cannot collide
		id = binary.BigEndian.AppendUint64(id, uint64(h.AppendTime))
		id = append(binary.AppendUvarint(id, uint64(h.Slice.Prefix)), h.Slice.Depth)
		id = binary.AppendUvarint(id, uint64(d.Offset()))
	default:
		// The record's index is not stable, because a retried batch may be split differently.
		// Records with the same position always stay together.
		at := h.positionOf(r)
		id = append(id, h.Producer[:]...)
		id = binary.BigEndian.AppendUint64(id, uint64(at))
		id = binary.AppendUvarint(id, uint64(h.Epoch))
		id = binary.AppendUvarint(id, h.Sequence)
		id = binary.AppendUvarint(id, d.countEarlier(at))
	}
	return base64.RawURLEncoding.EncodeToString(id)
}

func (h *Header) positionOf(r *Record) storage.Position {
	if r.Key == nil {
		return h.KeylessPosition()
	}
	return storage.PositionOfKey(r.Key)
}

// ordinals counts the records of a batch by position. Counting all positions would dominate a
// lookup of one key, so it counts only the first that is asked for, until a second one is.
type ordinals struct {
	counts map[storage.Position]uint64
	only   storage.Position
	all    bool
	// next and reader are at the first record that is not counted.
	next   storage.Offset
	reader recordReader
}

// countEarlier returns how many records before the current one share its position, at.
func (d *Decoder) countEarlier(at storage.Position) uint64 {
	c := &d.ordinals
	if c.counts == nil || (!c.all && at != c.only) {
		*c = ordinals{
			counts: map[storage.Position]uint64{}, only: at, all: c.counts != nil, next: d.header.Base,
			reader: newRecordReader(&d.header, d.plain),
		}
	}
	if c.next < d.Offset() {
		var r Record
		c.reader.headers, c.reader.keep = nil, false // the current record still uses the decoder's
		for ; c.next < d.Offset() && c.reader.next(&r) == nil; c.next++ {
			if p := d.header.positionOf(&r); c.all || p == at {
				c.counts[p]++
			}
		}
	}
	if c.next == d.Offset() {
		c.counts[at]++
		c.next, c.reader = d.end, d.w
	}
	return c.counts[at] - 1
}

package producers

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// The value of a control record that holds a table: magic, version, marks.
const (
	magic      = "MPRD"
	version    = 2  // the newest; a table without a Kafka mark is written in version 1
	markBytes  = 61 // version 2 adds countBytes
	countBytes = 2
	fence      = 1 << 7 // in the byte of the slice's depth
	kafka      = 1 << 6 // likewise, from version 2
)

// chooseVersion returns the lowest version that can hold the table.
func (t *Table) chooseVersion() byte {
	for s := t.oldest; s != nil; s = s.newer {
		if slices.ContainsFunc(s.marks, func(m Mark) bool { return m.KafkaRecords > 0 }) {
			return 2
		}
	}
	return 1
}

func sizeOfMark(version byte) int {
	if version == 1 {
		return markBytes
	}
	return markBytes + countBytes
}

// Encode returns the control batch that holds the table, for a range of this slice. It is not
// stamped yet.
func (t *Table) Encode(slice storage.Slice) ([]byte, error) {
	v := t.chooseVersion()
	value := append(make([]byte, 0, len(magic)+1+t.Len()*sizeOfMark(v)), magic...)
	value = append(value, v)
	le := binary.LittleEndian
	for id, m := range t.listMarks(t.Len()+t.replaced <= Max) {
		value = append(value, id[:]...)
		value = le.AppendUint32(value, m.Epoch)
		value = le.AppendUint64(value, m.Sequence)
		depth := m.Slice.Depth
		if m.Fence {
			depth |= fence
		}
		if m.KafkaRecords > 0 {
			depth |= kafka
		}
		value = append(value, depth)
		value = le.AppendUint32(value, m.Slice.Prefix)
		value = le.AppendUint64(value, uint64(m.Range.Timeline))
		value = le.AppendUint32(value, m.Range.Seq)
		value = le.AppendUint64(value, uint64(m.Last))
		value = le.AppendUint64(value, uint64(m.AppendTime))
		if v > 1 {
			value = le.AppendUint16(value, uint16(max(m.KafkaRecords, 1)-1))
		}
	}
	var b batch.Builder
	if err := b.Add(&batch.Record{Value: value}, slice.First()); err != nil {
		return nil, fmt.Errorf("encode producer table: %w", err)
	}
	out, err := b.Build(nil, batch.Options{Kind: batch.KindControl, Codec: batch.CodecS2, Slice: slice})
	if err != nil {
		return nil, fmt.Errorf("encode producer table: %w", err)
	}
	return out, nil
}

// Read updates the table from a stored batch. A data batch updates its producer's marks. A table
// snapshot replaces the table and sets isSnapshot. Other control batches are ignored. Errors:
// storage.ErrNewerFormat, storage.ErrInvalid, and batch decoding errors.
func (t *Table) Read(rangeID storage.RangeID, h *batch.Header, raw []byte) (isSnapshot bool, err error) {
	if h.Kind != batch.KindControl {
		t.Record(rangeID, h)
		return false, nil
	}
	var d batch.Decoder
	if _, err := d.Open(raw); err != nil {
		return false, fmt.Errorf("read producer table: %w", err)
	}
	var r batch.Record
	if !d.Next(&r) {
		return false, fmt.Errorf("read producer table: %w", d.Err())
	}
	value, ok := bytes.CutPrefix(r.Value, []byte(magic))
	switch {
	case !ok:
		return false, nil
	case !isWellFormed(value):
		return false, fmt.Errorf("producer table of %d bytes: %w", len(value), storage.ErrInvalid)
	case value[0] > version:
		return false, fmt.Errorf("producer table version %d, this build supports %d: %w",
			value[0], version, storage.ErrNewerFormat)
	}
	// Decode into a new table, so that an invalid snapshot leaves t unchanged.
	next := NewTable()
	for b := value[1:]; len(b) > 0; b = b[sizeOfMark(value[0]):] {
		le := binary.LittleEndian
		m := Mark{
			Fence:    b[28]&fence != 0,
			Epoch:    le.Uint32(b[16:]),
			Sequence: le.Uint64(b[20:]),
			Slice:    storage.Slice{Depth: b[28] &^ fence, Prefix: le.Uint32(b[29:])},
			Location: Location{
				Range: storage.RangeID{
					Topic: rangeID.Topic, Timeline: storage.Timeline(le.Uint64(b[33:])), Seq: le.Uint32(b[41:]),
				},
				Last: storage.Offset(le.Uint64(b[45:])), AppendTime: storage.Time(le.Uint64(b[53:])),
			},
		}
		if value[0] > 1 && b[28]&kafka != 0 {
			m.Slice.Depth &^= kafka
			m.KafkaRecords = uint32(le.Uint16(b[markBytes:])) + 1
		}
		id := storage.ProducerID(b[:16])
		if !m.Slice.Valid() || id.IsZero() || m.Last > storage.MaxOffset {
			return false, fmt.Errorf("producer table: mark %+v of %s: %w", m, id, storage.ErrInvalid)
		}
		next.addMark(id, m)
	}
	*t = *next
	return true, nil
}

// isWellFormed reports whether value is a version byte followed by at most Max whole marks. The
// size of a mark is unknown for a newer version, so only the limit is checked then.
func isWellFormed(value []byte) bool {
	if len(value) == 0 || value[0] == 0 {
		return false
	}
	markSize := sizeOfMark(value[0])
	hasPartialMark := value[0] <= version && len(value)%markSize != 1
	return !hasPartialMark && len(value) <= 1+Max*markSize
}

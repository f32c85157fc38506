package batch

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// copiedIDBytes is below the length of every other ID, so the IDs of a promoted mirror are unique.
const copiedIDBytes = 10

func appendCopiedID(dst []byte, partition int32, offset storage.Offset) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint16(dst, uint16(partition)), uint64(offset))
}

// appendLaterID appends the ID of the record that is some offsets after the record with an ID.
func appendLaterID(dst, id []byte, ahead storage.Offset) []byte {
	be := binary.BigEndian
	return appendCopiedID(dst, int32(be.Uint16(id)), storage.Offset(be.Uint64(id[2:]))+ahead)
}

// AddCopied is Add for a record of a mirror, at a Kafka offset. The batch must be built with the
// append time 0, so that all its records get the one that the primary stamps.
func (b *SparseBuilder) AddCopied(r *Record, partition int32, offset storage.Offset) error {
	var id [copiedIDBytes]byte
	return b.addRecord(r, offset, 0, appendCopiedID(id[:0], partition, offset))
}

// CopiedID returns the ID of a mirror's record at a Kafka offset.
func CopiedID(partition int32, offset storage.Offset) string {
	return base64.RawURLEncoding.EncodeToString(appendCopiedID(nil, partition, offset))
}

// CheckCopied is Check for a batch that a client has built for a partition of a mirror. It must be
// from BuildCopied, or have only records from AddCopied that are not erase markers.
func CheckCopied(b []byte, partition int32) (Header, error) {
	var want [copiedIDBytes]byte
	h, err := checkBatch(b, allFlags&^flagErase, func(o recordOrigin) error {
		if o.age != 0 || !bytes.Equal(o.id, appendCopiedID(want[:0], partition, o.offset)) {
			return fmt.Errorf("it has its own append time, or the ID of another offset: %w", storage.ErrInvalid)
		}
		return nil
	})
	if err == nil && h.Kind != KindSparse {
		return Header{}, fmt.Errorf("a mirror accepts only sparse batches: %w", storage.ErrInvalid)
	}
	if h.IsVerbatim() && !bytes.HasPrefix(b[HeaderSize:], appendCopiedID(want[:0], partition, h.Base)) {
		return Header{}, fmt.Errorf("the batch has the IDs of other offsets: %w", storage.ErrInvalid)
	}
	return h, err
}

// Relocate moves a sparse batch to an offset of a range with a slice, in place. h is its header,
// which is updated too. The span must fit between base and storage.MaxOffset.
func Relocate(b []byte, h *Header, base storage.Offset, slice storage.Slice) {
	h.Base = base
	h.Slice, h.Lowest, h.Highest = slice, slice.First(), slice.Last()
	h.encode(b)
	writeHeaderCRC(b)
	h.HeaderCRC = binary.LittleEndian.Uint32(b[offHeaderCRC:])
}

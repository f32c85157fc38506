package batch

import (
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Downgrade rebuilds a data batch in version 1, with the same offsets, times and IDs. Tombstones
// and null header values become empty values. For a data batch that passes Check, it fails only
// with storage.ErrTooLarge, if the batch has a large record.
func Downgrade(data []byte) ([]byte, error) {
	var d Decoder
	h, err := d.Open(data)
	if err != nil {
		return nil, err
	}
	if h.Kind != KindData {
		return nil, fmt.Errorf("downgrade a %s batch: %w", h.Kind, storage.ErrInvalid)
	}
	b := Builder{buf: make([]byte, 0, h.MaxRebuiltSize()+int(h.Records))}
	for r := (Record{}); d.Next(&r); {
		if err := b.addVersion1(r, &h); err != nil {
			return nil, err
		}
	}
	if d.Err() != nil {
		return nil, d.Err()
	}
	return b.buildStamped(&h)
}

// DowngradeRecord returns a version 1 batch with one record of a sparse batch. It has no producer,
// so the record's ID can differ from the original.
func DowngradeRecord(r *Record, offset storage.Offset, appended storage.Time, slice storage.Slice) ([]byte, error) {
	h := Header{Base: offset, AppendTime: appended, Slice: slice, Lowest: slice.First()}
	var b Builder
	if err := b.addVersion1(*r, &h); err != nil {
		return nil, err
	}
	return b.buildStamped(&h)
}

func (b *Builder) addVersion1(r Record, from *Header) error {
	if exceeded := defaultBounds.findExceeded(&r); exceeded != nil {
		return exceeded
	}
	r.Tombstone, r.Erase = false, false
	if r.flags()&flagNulls != 0 {
		r.Headers = slices.Clone(r.Headers)
		for i := range r.Headers {
			r.Headers[i].Null = false
		}
	}
	return b.add(&r, from.positionOf(&r))
}

func (b *Builder) buildStamped(template *Header) ([]byte, error) {
	out, err := b.View(new([]byte), Options{
		Codec: template.Codec, Producer: template.Producer, Epoch: template.Epoch, Sequence: template.Sequence,
	})
	if err == nil {
		Stamp(out, template.Base, template.AppendTime, template.Slice)
	}
	return out, err
}

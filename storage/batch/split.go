package batch

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Part holds the records of a split batch that belong to one slice.
type Part struct {
	// Slice is the one asked for; the part's header carries it.
	Slice storage.Slice
	// Data is a batch of its own.
	Data []byte
	// Indexes are the records' indexes in the original batch, in ascending order.
	Indexes []uint32
}

// Split validates a data batch as Check does and splits it into one batch per slice that has
// records. The slices must be disjoint and in keyspace order. Parts keep the record order, kind,
// codec, producer ID, epoch, sequence and times; base offset and append time are reset to 0. The
// result is deterministic, so a retry is split identically.
//
// Split allocates about twice the uncompressed length plus 4 bytes per record. Errors: those of
// Check; storage.ErrInvalid if the slices overlap, are out of order, or miss a record;
// storage.ErrTooLarge if larger time deltas push a part over the batch size limit.
func Split(b []byte, into []storage.Slice) ([]Part, error) {
	for i, s := range into {
		if !s.Valid() || (i > 0 && into[i-1].Last() >= s.First()) {
			return nil, fmt.Errorf("split batch: slice %d (%s) is invalid, overlaps or is out of order: %w",
				i, s, storage.ErrInvalid)
		}
	}
	h, err := Verify(b)
	if err != nil {
		return nil, fmt.Errorf("split batch: %w", err)
	}
	if h.Kind != KindData || h.Pinned {
		return nil, fmt.Errorf("split batch: it is pinned, or not a data batch: %w", storage.ErrInvalid)
	}
	plain, buf, err := plainPayload(&h, b)
	if err != nil {
		return nil, fmt.Errorf("split batch: %w", err)
	}
	defer releasePlain(buf)
	if err := cmp.Or(h.checkFrames(b, plain), checkRecords(h, plain, allFlags, nil)); err != nil {
		return nil, fmt.Errorf("split batch: %w", err)
	}
	return splitRecords(&h, plain, into)
}

// splitRecords distributes the records to one builder per slice.
func splitRecords(h *Header, plain []byte, into []storage.Slice) ([]Part, error) {
	type piece struct {
		Builder
		indexes []uint32
	}
	pieces := make([]*piece, len(into))
	w := newRecordReader(h, plain)
	w.keep = true
	var r Record
	for i := range h.Records {
		if err := w.next(&r); err != nil {
			return nil, fmt.Errorf("split batch: record %d: %w", i, err)
		}
		p := h.KeylessPosition()
		if r.Key != nil {
			p = storage.PositionOfKey(r.Key)
		}
		at, _ := slices.BinarySearchFunc(into, p, func(s storage.Slice, p storage.Position) int {
			if s.Last() < p {
				return -1
			}
			return 1 // the first slice that ends at p or later
		})
		if at == len(into) || !into[at].Holds(p) {
			return nil, fmt.Errorf("split batch: no slice holds record %d: %w", i, storage.ErrInvalid)
		}
		if pieces[at] == nil {
			pieces[at] = &piece{}
		}
		if err := pieces[at].add(&r, p); err != nil {
			return nil, fmt.Errorf("split batch: part for slice %s: %w", into[at], err)
		}
		pieces[at].indexes = append(pieces[at].indexes, i)
	}
	var parts []Part
	for i, p := range pieces {
		if p == nil {
			continue
		}
		data, err := p.Build(nil, Options{
			Codec: h.Codec, Producer: h.Producer, Epoch: h.Epoch, Sequence: h.Sequence, Slice: into[i], Kafka: h.Kafka,
		})
		if err != nil {
			return nil, fmt.Errorf("split batch: part for slice %s: %w", into[i], err)
		}
		parts = append(parts, Part{Slice: into[i], Data: data, Indexes: p.indexes})
	}
	return parts, nil
}

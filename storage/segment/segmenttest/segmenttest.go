// Package segmenttest makes files of sealed segments for tests.
package segmenttest

import (
	"bytes"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
)

// Sealed is a sealed segment's file and metadata.
type Sealed struct {
	File   []byte
	End    storage.End
	Bytes  int64 // header and batches
	Digest storage.Digest
}

// Build makes a sealed segment of n batches with seven records of some 100 bytes each.
func Build(t testing.TB, id storage.SegmentID, base storage.Offset, n int) Sealed {
	t.Helper()
	return BuildAt(t, id, base, n, 5)
}

// BuildAt is Build with the append time of the batches.
func BuildAt(t testing.TB, id storage.SegmentID, base storage.Offset, n int, at storage.Time) Sealed {
	t.Helper()
	return build(t, id, base, n, at, nil)
}

// BuildKeyed is Build with the key of each offset. If keyOf is nil, all records have the same key.
func BuildKeyed(
	t testing.TB, id storage.SegmentID, base storage.Offset, n int, keyOf func(storage.Offset) []byte,
) Sealed {
	t.Helper()
	return build(t, id, base, n, 5, keyOf)
}

func build(
	t testing.TB, id storage.SegmentID, base storage.Offset, n int, at storage.Time, keyOf func(storage.Offset) []byte,
) Sealed {
	t.Helper()
	var batches [][]byte
	for i := range n {
		var b batch.Builder
		for k := range storage.Offset(7) {
			key := []byte("k")
			if keyOf != nil {
				key = keyOf(base + storage.Offset(7*i) + k)
			}
			if err := b.Add(&batch.Record{Key: key, Value: bytes.Repeat([]byte{byte(i)}, 100)}, 0); err != nil {
				t.Fatal(err)
			}
		}
		raw, err := b.Build(nil, batch.Options{})
		if err != nil {
			t.Fatal(err)
		}
		batches = append(batches, raw)
	}
	return FromBatches(t, id, base, at, storage.Slice{}, batches)
}

// FromBatches makes a sealed segment of batches, which it stamps in place.
func FromBatches(
	t testing.TB, id storage.SegmentID, base storage.Offset, at storage.Time, slice storage.Slice, batches [][]byte,
) Sealed {
	t.Helper()
	h := segment.Header{ID: id, Topic: "t", Base: base, CreateTime: 1}
	h.IndexesTimes = id.Seq%2 == 1 // so that tests meet both format versions
	file, err := h.Encode()
	if err != nil {
		t.Fatal(err)
	}
	summary := segment.NewSummary(h, len(file))
	for _, raw := range batches {
		batch.Stamp(raw, summary.End.Next(), at, slice)
		bh, err := batch.ParseHeader(raw)
		if err == nil {
			err = summary.Add(&bh, raw)
		}
		if err != nil {
			t.Fatal(err)
		}
		file = append(file, raw...)
	}
	return Sealed{File: append(file, summary.Footer()...), End: summary.End, Bytes: summary.Pos, Digest: summary.Digest}
}

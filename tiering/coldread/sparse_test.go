package coldread

import (
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestTimeSeekUsesTheTimesOfSparseRecords(t *testing.T) {
	const span = batch.MaxSpan
	header := segment.Header{ID: storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{1}}}, Topic: "t"}
	file, err := header.Encode()
	if err != nil {
		t.Fatal(err)
	}
	summary := segment.NewSummary(header, len(file))
	for i := range storage.Offset(3) { // each offset is its own append time, and the second span is lost
		base, last := i*span, storage.Time((i+1)*span-1)
		var b batch.SparseBuilder
		for _, o := range []storage.Offset{base + 10, base + 20} {
			b.Add(&batch.Record{Value: make([]byte, 40<<10)}, o, storage.Time(o), "")
		}
		data, _ := b.Build(nil, batch.SparseOptions{Base: base, End: storage.EndAfter(base, span), AppendTime: last})
		if i == 1 {
			data = batch.Lost(base, span, last, batch.HeaderSize+1)
		}
		if h, err := batch.Verify(data); err != nil || summary.Add(&h, data) != nil {
			t.Fatal(h, err)
		}
		file = append(file, data...)
	}
	file = append(file, summary.Footer()...)
	if summary.DataRecords != 4 {
		t.Errorf("the footer counts %d records", summary.DataRecords)
	}
	o := Object{Key: "o", Bytes: int64(len(file)), End: summary.End, Data: summary.Pos, Digest: summary.Digest}
	bucket := memstore.New(memstore.Config{})
	put(t, bucket, &made{Object: o, file: file})
	r, stop := start(t, Config{ChunkBytes: 32 << 10}, bucket)
	defer stop()
	for at, want := range map[storage.Time]storage.Offset{
		0: 10, 10: 10, 11: 20, 21: span, span + 50: span, 2*span + 11: 2*span + 20, 2*span + 21: 3 * span,
		4 * span: 3 * span,
	} {
		if got, err := r.OffsetAt(t.Context(), o, at); got != want || err != nil {
			t.Errorf("time %d: offset %d, want %d: %v", at, got, want, err)
		}
	}
}

package healing

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
)

// buildNestedSegment builds a sealed segment whose records embed segment files, and returns its
// batch positions and end.
func buildNestedSegment(t *testing.T, n int) (segmenttest.Sealed, []boundary) {
	t.Helper()
	h := segment.Header{ID: id, Topic: "t", CreateTime: 1}
	file, err := h.Encode()
	if err != nil {
		t.Fatal(err)
	}
	tally := segment.NewSummary(h, len(file))
	at := []boundary{{tally.Pos, tally.End}}
	for i := range n {
		var b batch.Builder
		for k := range 3 {
			value := bytes.Repeat([]byte{byte(i)}, 100*k)
			if i%2 == 1 && k == 1 { // whole batches, of offsets that are still to come
				value = segmenttest.Build(t, id, tally.End.Next()+50, 4).File
			}
			if err := b.Add(&batch.Record{Value: value}, 0); err != nil {
				t.Fatal(err)
			}
		}
		raw, err := b.Build(nil, batch.Options{Codec: batch.CodecNone})
		if err != nil {
			t.Fatal(err)
		}
		batch.Stamp(raw, tally.End.Next(), storage.Time(100+i), storage.Slice{})
		bh, err := batch.ParseHeader(raw)
		if err == nil {
			err = tally.Add(&bh, raw)
		}
		if err != nil {
			t.Fatal(err)
		}
		file, at = append(file, raw...), append(at, boundary{tally.Pos, tally.End})
	}
	return segmenttest.Sealed{
		File: append(file, tally.Footer()...), End: tally.End, Bytes: tally.Pos, Digest: tally.Digest,
	}, at
}

// Its placeholder batch is identical on every broker.
func TestOnlyCorruptBatchIsLost(t *testing.T) {
	inv.Covers(t, "INV-R5", "INV-R13")
	made, at := buildNestedSegment(t, 12)
	for name, rotten := range map[string]struct {
		header, payload []int // numbers of batches
		lost            []int
	}{
		"payload":          {payload: []int{4}, lost: []int{4}},
		"header":           {header: []int{4}, lost: []int{4}},
		"header of files":  {header: []int{5}, lost: []int{5}},
		"the first":        {header: []int{0}, lost: []int{0}},
		"payload of first": {payload: []int{0}, lost: []int{0}},
		"two in a row":     {header: []int{6}, payload: []int{5}, lost: []int{5, 6}},
		"apart":            {header: []int{9}, payload: []int{1, 3}, lost: []int{1, 3, 9}},
	} {
		t.Run(name, func(t *testing.T) {
			b := brokers(t, 1)[0]
			file := bytes.Clone(made.File)
			for _, k := range rotten.header {
				file[at[k].pos+30] ^= 1
			}
			for _, k := range rotten.payload {
				file[at[k+1].pos-1] ^= 1
			}
			b.deps.Objects = inBucket{data: file}
			seg := metadata.Segment{
				ID: id, State: metadata.SegmentSealed, End: made.End, DataBytes: uint64(made.Bytes),
				Digest: made.Digest, Object: &metadata.Object{Attempt: 1},
			}
			got, err := b.Assemble(t.Context(), &seg)
			if err != nil || got.End != made.End || got.Bytes != made.Bytes || len(got.Lost) != len(rotten.lost) {
				t.Fatalf("got %+v, %v; want the original end and size, with %d lost regions",
					got, err, len(rotten.lost))
			}
			for i, k := range rotten.lost {
				if p := got.Lost[i]; p.Pos != at[k].pos || int64(p.Bytes) != at[k+1].pos-at[k].pos ||
					p.Base != at[k].end.Next() || p.Records != 3 {
					t.Errorf("lost is %+v, rotten is batch %d at %+v", p, k, at[k])
				}
			}
			resolved := seg.With(metadata.Details{
				Loss: &metadata.Loss{
					From: got.End.Next(), DataBytes: uint64(got.Bytes), Digest: got.Digest, Regions: got.Lost,
				},
			})
			if err := b.Heal(t.Context(), resolved); err != nil {
				t.Fatal(err)
			}
			read, err := b.store.Read(id, 0, made.End, 1<<30, nil)
			if err != nil || len(read) != 12 || b.CheckCopy(resolved, nil) != nil {
				t.Fatal(len(read), err)
			}
			for k, r := range read {
				lost := slices.Contains(rotten.lost, k)
				if lost != (r.Header.Kind == batch.KindLost) ||
					(!lost && !bytes.Equal(r.Data, made.File[at[k].pos:at[k+1].pos])) {
					t.Errorf("batch %d is of kind %s", k, r.Header.Kind)
				}
			}
			for _, k := range rotten.lost {
				// A lookup of its timestamp, or of the next intact batch's, starts at the lost
				// batch.
				first, behind := k, k
				for slices.Contains(rotten.lost, first-1) {
					first--
				}
				for slices.Contains(rotten.lost, behind) {
					behind++
				}
				for n := k; n <= behind; n++ {
					if o, err := b.store.OffsetAt(id, storage.Time(100+n)); err != nil || o != at[first].end.Next() {
						t.Errorf("the time of batch %d leads to %d, %v, batch %d is lost", n, o, err, k)
					}
				}
			}
			file[at[11].pos-1] ^= 1 // batch 10
			b.deps.Objects = inBucket{data: file}
			again, err := b.Assemble(t.Context(), resolved)
			if err != nil || len(again.Lost) != len(got.Lost)+1 || !slices.Equal(again.Lost[:len(got.Lost)], got.Lost) {
				t.Errorf("after more rot: %+v, %v", again, err)
			}
		})
	}
}

func TestIntactBatchesAfterTooManyGapsAreNotReportedAsLost(t *testing.T) {
	const most = metadata.MaxLostRegions
	defer func(n int) { pageBytes = n }(pageBytes)
	pageBytes = 16 << 10 // each gap costs several reads of a page
	made, at := buildNestedSegment(t, most+3)
	for name, c := range map[string]struct {
		isCorrupt func(k int) bool
		end       storage.End
		err       error
	}{
		"at the limit":            {func(k int) bool { return k < most }, made.End, nil},
		"above the limit":         {func(k int) bool { return k <= most }, at[most].end, ErrTooManyGaps},
		"at the limit and a tail": {func(k int) bool { return k != most }, at[most+1].end, nil},
	} {
		file := bytes.Clone(made.File)
		for k := range most + 3 {
			if c.isCorrupt(k) {
				file[at[k+1].pos-1] ^= 1
			}
		}
		b := brokers(t, 1)[0]
		b.deps.Objects = inBucket{data: file}
		got, err := b.Assemble(t.Context(), &metadata.Segment{
			ID: id, End: made.End, DataBytes: uint64(made.Bytes), Digest: made.Digest,
			Object: &metadata.Object{Attempt: 1},
		})
		if !errors.Is(err, c.err) || got.End != c.end || len(got.Lost) != most {
			t.Errorf("%s: %d gaps before %d and %v, want %d and %v", name, len(got.Lost), got.End, err, c.end, c.err)
		}
	}
}

func TestBatchesBetweenTwoCorruptHeadersAreKept(t *testing.T) {
	inv.Covers(t, "INV-R5")
	made, at := buildNestedSegment(t, 300)
	first, second := 5, 290
	if apart := at[second].pos - at[first+1].pos; apart < 64<<10 || apart > storage.MaxRecordBytes {
		t.Fatalf("the headers are %d bytes apart, expected an index entry between them, and less than a record", apart)
	}
	made.File[at[first].pos+30] ^= 1
	made.File[at[second].pos+30] ^= 1
	b := brokers(t, 1)[0]
	b.deps.Objects = inBucket{data: made.File}
	got, err := b.Assemble(t.Context(), &metadata.Segment{
		ID: id, State: metadata.SegmentSealed, End: made.End, DataBytes: uint64(made.Bytes), Digest: made.Digest,
		Object: &metadata.Object{Attempt: 1},
	})
	if err != nil || got.End != made.End || len(got.Lost) != 2 {
		t.Fatalf("got %+v, %v; want the original end, with 2 lost regions", got, err)
	}
	for i, k := range []int{first, second} {
		if p := got.Lost[i]; p.Pos != at[k].pos || p.Records != 3 {
			t.Errorf("lost is %+v, expected only the batch at %+v", p, at[k])
		}
	}
}

func TestUnreachableBrokerIsReportedInsteadOfLoss(t *testing.T) {
	inv.Covers(t, "INV-R5")
	made, at := buildNestedSegment(t, 5)
	b := brokers(t, 1)[0]
	made.File[at[2].pos+200] ^= 1
	b.deps.Objects = inBucket{data: made.File}
	seg := &metadata.Segment{
		ID: id, State: metadata.SegmentSealed, End: made.End, DataBytes: uint64(made.Bytes), Digest: made.Digest,
		Object: &metadata.Object{Attempt: 1}, Replicas: []storage.BrokerID{2},
	}
	got, err := b.Assemble(t.Context(), seg)
	if err != nil || len(got.Lost) != 1 || !slices.Equal(got.Unreachable, []storage.BrokerID{2}) {
		t.Errorf("got %+v, %v; want one lost region, and broker 2 unreachable", got, err)
	}
}

func TestLargeLossUsesMultiplePlaceholders(t *testing.T) {
	f := &sources{
		ctx: t.Context(), seg: &metadata.Segment{},
		copies: []source{{object: true, raw: func(pos int64, n int) ([]byte, error) {
			data := make([]byte, n)
			if k := int64(30<<20) - pos; k >= 0 && k < int64(n) {
				copy(data[k:], batch.Lost(500_000, 65_000, 1, 200))
			}
			if k := int64(30<<20) + 200 - pos; k >= 0 && k < int64(n) { // the rest in one
				copy(data[k:], batch.Lost(565_000, 60_000, 1, 200))
			}
			return data, nil
		}}},
	}
	tally := segment.NewSummary(segment.Header{}, 100)
	got, err := f.markLost(&tally, boundary{30<<20 + 400, 625_000})
	if err != nil || len(got) != 8 || got[0].Header.Base != 0 || got[7].Header.End() != 500_000 {
		t.Fatalf("%d batches, %v", len(got), err)
	}
	for _, b := range got {
		if err := tally.Add(&b.Header, b.Data); err != nil {
			t.Fatal(err)
		}
	}
	if tally.Pos != 30<<20 {
		t.Errorf("they end at %d", tally.Pos)
	}
}

func TestBatchesInsideALargeRecordAreNotABoundary(t *testing.T) {
	const inner = 1 << 20
	data := bytes.Repeat([]byte{0}, 200) // the damaged header, and the start of its record
	for base := range storage.Offset(7) {
		data = append(data, batch.Lost(10+base, 1, 1, inner)...)
	}
	data = append(data, make([]byte, 10)...)
	data = append(data, batch.Lost(1, 99, 1, 200)...)
	if found, ok := searchBoundary(data, 0, boundary{}, boundary{int64(len(data)), 100}, nil); ok && found.end != 1 {
		t.Errorf("the search resumes at %+v, within the record", found)
	}
}

func TestCloseGapsBecomeOneNearTheLimit(t *testing.T) {
	made, at := buildNestedSegment(t, 300)
	made.File[at[5].pos+30] ^= 1
	made.File[at[290].pos+30] ^= 1
	b := brokers(t, 1)[0]
	b.deps.Objects = inBucket{data: made.File}
	f := b.openSources(t.Context(), &metadata.Segment{
		ID: id, End: made.End, DataBytes: uint64(made.Bytes), Digest: made.Digest, Object: &metadata.Object{Attempt: 1},
	})
	f.lost = make([]metadata.LostRegion, metadata.MaxLostRegions/2)
	next, err := f.findResumePoint(at[5], at[300])
	if err != nil || next != at[291] {
		t.Errorf("the search resumes at %+v, %v, want %+v", next, err, at[291])
	}
}

package compaction

import (
	"bytes"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
)

var data = &batch.Header{Kind: batch.KindData}

func newPass(keys uint64) *Pass { return NewPass(make([]byte, MapBytes(keys)), [saltBytes]byte{1}) }

func TestDistinctKeysNeverSupersedeEachOther(t *testing.T) {
	inv.Covers(t, "INV-K3")
	const keys = 50_000
	p := newPass(keys)
	r := p.AddRange(Branch{}, 0, 0)
	for o := range storage.Offset(2 * keys) {
		r.Scan(fmt.Append(nil, o%keys), o, 1)
	}
	for o := range storage.Offset(2 * keys) {
		if got := r.Classify(data, &batch.Record{Key: fmt.Append(nil, o%keys)}, o); (got == Keep) != (o >= keys) {
			t.Fatalf("offset %d has verdict %d", o, got)
		}
	}
}

func TestErasureSparesAKeyWithTheSamePosition(t *testing.T) {
	inv.Covers(t, "INV-K3")
	r, erased := newPass(0).AddRange(Branch{}, 0, 0), DigestOf([]byte("a"))
	erased.Position = storage.PositionOfKey([]byte("b"))
	r.Erase(Erasure{Key: erased, Marker: 5})
	if r.Classify(data, &batch.Record{Key: []byte("b")}, 0) != Keep {
		t.Fatal("another key is erased")
	}
}

// A loss of unknown size skips 2^40 offsets.
func TestScanStopsBeforeItsNumbersOverflow(t *testing.T) {
	p, rec := newPass(10), &batch.Record{Key: []byte{}}
	parent := p.AddRange(Branch{}, 0, 0)
	parent.Scan(rec.Key, 0, 1)
	parent.SkipTo(1 << 40)
	child := p.AddRange(Branch{}, 0, 0)
	child.Scan(rec.Key, 3, 1)
	child.Scan(rec.Key, 1<<40, 1)
	got := []Verdict{parent.Classify(data, rec, 0), child.Classify(data, rec, 3), child.Classify(data, rec, 1<<40)}
	if !p.Full() || child.Scanned() != 1<<40 || !slices.Equal(got, []Verdict{Superseded, Keep, Keep}) {
		t.Fatalf("scanned %d, with the verdicts %v", child.Scanned(), got)
	}
}

func TestWriterKeepsLossesAndSplitsLongSpans(t *testing.T) {
	var file bytes.Buffer
	header := segment.Header{Topic: "t"}
	w, err := NewWriter(&file, header, newPass(0).AddRange(Branch{}, 0, 0))
	if err != nil {
		t.Fatal(err)
	}
	summary, base := segment.NewSummary(header, file.Len()), storage.Offset(0)
	for i, span := range []uint32{5, 6, 7, batch.MaxSpan, 1} {
		raw, _ := new(batch.SparseBuilder).Build(nil, batch.SparseOptions{
			Base: base, End: storage.EndAfter(base, uint64(span)),
		})
		if i == 2 {
			raw = batch.Lost(base, span, 0, 500)
		}
		h, _ := batch.ParseHeader(raw)
		if err := w.Add(&h, raw, func() {}); err != nil {
			t.Fatal(err)
		}
		base += storage.Offset(span)
	}
	written, err := w.Close()
	if err != nil {
		t.Fatal(err)
	}
	got := ""
	err = segment.Scan(bytes.NewReader(file.Bytes()), &summary, written.Pos, func(h *batch.Header, _ []byte) error {
		got += fmt.Sprintf("%s %d, ", h.Kind, h.Records)
		return nil
	})
	if want := "sparse 11, lost 7, sparse 2147483647, sparse 1, "; err != nil || got != want {
		t.Fatalf("got %q, %v", got, err)
	}
}

func TestRetiredIsBoundedAndNeverEarly(t *testing.T) {
	var r Retired
	for i := range uint32(2 * maxRetired) {
		r = r.With(RetiredObjects{First: i, Last: i, MaxAttempt: 1, Time: storage.Time(i + 1)})
	}
	for i := range uint32(2 * maxRetired) {
		if since := r.Since(i, 1); since <= storage.Time(i) || (i < maxRetired-1 && since != storage.Time(i+1)) {
			t.Fatalf("seq %d was replaced at %d", i, since)
		}
	}
	if len(r) != maxRetired || r.Since(0, 2) != 0 || len(r.After(math.MaxInt64)) > 0 || r.After(1).Since(1, 1) != 2 {
		t.Fatalf("the list has %d entries", len(r))
	}
}

// A key can be in two partitions and then in an elastic range, which takes only one of its slots.
func TestSurvivorsAreTheRecordsThatJudgeKeeps(t *testing.T) {
	for seed := range uint64(200) {
		rng, p := rand.New(rand.NewPCG(seed, 0)), newPass(100)
		scanned := map[Survivor]batch.Record{}
		for _, b := range []Branch{
			{}, {Slice: storage.Slice{Depth: 1}, Conversions: 1},
			{Slice: storage.Slice{Prefix: 1, Depth: 1}, Conversions: 1}, {Conversions: 2},
		} {
			r := p.AddRange(b, 7, 0)
			for o := range storage.Offset(rng.IntN(6)) {
				rec := batch.Record{Key: fmt.Append(nil, rng.IntN(4)), Tombstone: rng.IntN(3) == 0}
				r.Scan(rec.Key, 7+o, 1000)
				if rec.Tombstone {
					r.NoteTombstone(rec.Key, 7+o)
				}
				scanned[Survivor{Range: r, Offset: 7 + o, MayPurge: rec.Tombstone}] = rec
			}
		}
		maps.DeleteFunc(scanned, func(s Survivor, rec batch.Record) bool {
			return s.Range.Classify(&batch.Header{}, &rec, s.Offset) != Keep
		})
		for s := range p.Survivors {
			bytes := s.Bytes
			s.Bytes = 0
			if _, kept := scanned[s]; !kept || bytes < 930 || bytes > 1070 {
				t.Fatalf("seed %d: offset %d survives with %.0f bytes; Judge keeps it: %v", seed, s.Offset, bytes, kept)
			}
			delete(scanned, s)
		}
		if len(scanned) > 0 {
			t.Fatalf("seed %d: Judge keeps %d more records", seed, len(scanned))
		}
	}
}

package fetch

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func (f *fakes) commit(data []byte) {
	h := must(batch.ParseHeader(data))
	f.batches = append(f.batches, reader.Batch{Header: h, Data: data})
	f.committed, f.written = h.End(), h.End()
}

// addSparse adds a sparse batch up to end. The ID and append time of a record are its offset, and
// those at odd offsets are tombstones.
func (f *fakes) addSparse(end storage.End, offsets ...storage.Offset) {
	var b batch.SparseBuilder
	for _, o := range offsets {
		r := &batch.Record{Key: []byte("k"), Tombstone: o%2 == 1}
		must(0, b.Add(r, o, storage.Time(o), fmt.Sprintf("%012d", o)))
	}
	f.commit(must(b.Build(nil, batch.SparseOptions{
		Base: f.committed.Next(), End: end, AppendTime: storage.Time(end - 1), Codec: batch.CodecS2,
	})))
}

// newSparseTopic returns a topic with long empty and lost spans, and the offsets of its records.
func newSparseTopic(t *testing.T) (*fakes, []storage.Offset) {
	const far = 100 + 2*batch.MaxSpan
	f, all := newFakes(t), []storage.Offset{3, 4, 50, 91, far, far + 1<<30 + 1}
	f.addSparse(100, all[:4]...)
	f.addSparse(100 + batch.MaxSpan)
	f.commit(batch.Lost(f.committed.Next(), batch.MaxSpan, far, batch.HeaderSize+1))
	f.addSparse(far+batch.MaxSpan, all[4:]...)
	f.addSparse(far + 2*batch.MaxSpan)
	return f, all
}

func listOffsets(t *testing.T, records []*v1.FetchedRecord) (out []storage.Offset) {
	for _, r := range records {
		o := storage.Offset(r.GetAppendTime().AsTime().UnixNano())
		out = append(out, o)
		if r.GetId() != fmt.Sprintf("%012d", o) || r.GetTombstone() != (o%2 == 1) {
			t.Errorf("offset %d: %v", o, r)
		}
	}
	return out
}

func fetchOffsets(t *testing.T, s *Service, req *v1.FetchRequest) (out []storage.Offset, lost uint64) {
	req.Topic, req.WantAtTail = "t", true
	for range 20 {
		page := must(s.Fetch(t.Context(), req))
		out = append(out, listOffsets(t, page.GetRecords())...)
		for _, raw := range page.GetBatches() {
			var d batch.Decoder
			h := must(d.Open(raw.GetData()))
			for d.Next(&batch.Record{}) {
				if uint32(h.Version) != max(1, req.GetBatchVersion()) || d.AppendTime() != storage.Time(d.Offset()) {
					t.Errorf("%v: got %+v, want the requested version, with the original append times", req, h)
				}
				if d.Offset() >= h.Base+storage.Offset(raw.GetSkipRecords()) {
					out = append(out, d.Offset())
				}
			}
		}
		for _, gap := range page.GetGaps() {
			lost += gap.GetOffsets()
		}
		req.Cursor = page.GetCursor()
		if page.GetAtTail() {
			return out, lost
		}
	}
	t.Fatalf("%v does not reach the end", req)
	return nil, 0
}

func TestFetchOfSparseBatchesBetweenAnyCursors(t *testing.T) {
	f, all := newSparseTopic(t)
	s := f.service()
	cursorAt := func(o storage.Offset) string {
		return must(s.GetCursor(t.Context(), &v1.GetCursorRequest{
			Topic: "t", Delivered: []*v1.Delivered{{Offset: uint64(o)}},
		})).GetCursor()
	}
	cuts := []storage.Offset{0, 2, 4, 5, 50, 92, 100, 1 << 20, all[4], all[5], all[5] + 1, f.committed.Next()}
	for i, from := range cuts {
		for _, to := range cuts[i:] {
			want := slices.DeleteFunc(slices.Clone(all), func(o storage.Offset) bool { return o < from || o >= to })
			wantLost := countOffsets(max(from, 100+batch.MaxSpan), min(to, all[4]))
			for mode := range 16 {
				req := &v1.FetchRequest{
					Cursor: cursorAt(from), End: cursorAt(to),
					MaxRecords: int32(mode & 1), BatchVersion: uint32(mode & 2),
				}
				if mode&4 != 0 {
					req.Encoding = v1.Encoding_RAW
				}
				if mode&8 != 0 {
					req.Filter = &v1.Filter{Key: textPayload("k")}
				}
				if got, lost := fetchOffsets(t, s, req); !slices.Equal(got, want) || lost != wantLost {
					t.Fatalf("%d to %d, %v: %v and %d lost, want %v and %d", from, to, req, got, lost, want, wantLost)
				}
			}
		}
	}
}

// A member may reorder the records of different slices. A write that was split before a merge, and
// stored after it, has the slice of a parent.
func TestSpansOfARangeHaveOneSlice(t *testing.T) {
	f := newFakes(t)
	f.add(t, 2)
	f.add(t, 2)
	f.batches[0].Header.Slice = storage.Slice{Depth: 1}
	f.committed, f.written = 4, 4
	s := f.service()
	topic, at, _ := s.ResolveStart(t.Context(), "t", "", nil)
	part := Part{Cursor: func(frontier.Frontier, int) (string, error) { return "", nil }}
	spans := must(s.Page(t.Context(), topic, at, &v1.FetchRequest{}, part)).GetSpans()
	if len(spans) != 1 || spans[0].GetSlice().GetDepth() != 0 {
		t.Errorf("got the spans %v, want one with the range's slice", spans)
	}
}

func TestGroupsSeeTheOffsetsAndTimesOfSparseRecords(t *testing.T) {
	f := newFakes(t)
	f.addSparse(100, 3, 4, 50)
	s := f.service()
	topic, at, _ := s.ResolveStart(t.Context(), "t", "", nil)
	part := Part{Cursor: func(frontier.Frontier, int) (string, error) { return "", nil }}
	spans := must(s.Page(t.Context(), topic, at, &v1.FetchRequest{}, part)).GetSpans()
	if len(spans) != 2 || spans[0].GetOffset() != 3 || spans[0].GetRecords() != 2 || spans[1].GetOffset() != 50 {
		t.Errorf("spans %v", spans)
	}
	at.Positions[0].Offset = 5
	if next := must(s.NextAppendTime(t.Context(), topic, at)); next.UnixNano() != 50 {
		t.Errorf("the next record is from %v", next)
	}
}

func readBackwards(
	ctx context.Context, t *testing.T, s *Service, count int32, filter *v1.Filter,
) (records []*v1.FetchedRecord, gaps []*v1.Gap) {
	req := &v1.ReadLastRequest{Topic: "t", Count: count, Filter: filter}
	for range 30 {
		page := must(s.ReadLast(ctx, req))
		records, gaps = append(page.GetRecords(), records...), append(gaps, page.GetGaps()...)
		req.Before = page.GetStartCursor()
		if !page.GetHasOlder() {
			return records, gaps
		}
	}
	t.Fatalf("%v does not reach the start", req)
	return nil, nil
}

func TestReadLastSkipsLongSpans(t *testing.T) {
	for _, filter := range []*v1.Filter{nil, {Key: textPayload("k")}} {
		for count := range int32(4) {
			f, all := newSparseTopic(t)
			got, gaps := readBackwards(t.Context(), t, f.service(), count, filter)
			if !slices.Equal(listOffsets(t, got), all) || len(gaps) != 1 || gaps[0].GetOffsets() != batch.MaxSpan ||
				f.reads > 20 {
				t.Errorf("count %d, filter %v: %v and %v in %d reads", count, filter, got, gaps, f.reads)
			}
		}
	}
}

func TestReadLastMergesSparseRangesByRecord(t *testing.T) {
	s, f := newSlowTopic(t, 2, 0, 0)
	f.addSparse(100, 3, 4, 50)
	for count := range int32(4) {
		got, _ := readBackwards(t.Context(), t, s, count, nil)
		if offsets := listOffsets(t, got); !slices.Equal(offsets, []storage.Offset{3, 3, 4, 4, 50, 50}) {
			t.Errorf("count %d: %v", count, offsets)
		}
	}
	gate := admission.New(admission.Config{}, admission.Deps{Gate: &fakecluster.Caller{Grants: mayRead, Rate: 1}})
	slow, _, _ := gate.Admit(t.Context(), admission.Call{Limit: storage.LimitRequest, ResponseCost: 1})
	if got, _ := readBackwards(slow, t, s, 2, &v1.Filter{}); len(got) != 6 {
		t.Errorf("with a budget of one batch: %v", got)
	}
}

func TestIndexHitsOfRemovedRecordsAreSkipped(t *testing.T) {
	f, index := newFakes(t), keyindex.NewTable(storage.Slice{}, 0)
	f.addSparse(100, 50)
	f.addSparse(200)
	for _, o := range []storage.Offset{7, 50, 70, 150} {
		index.Add([]keyindex.Entry{{Position: storage.PositionOfKey([]byte("k")), Offset: o}}, 200)
	}
	s, key := f.service(), &v1.Filter{Key: textPayload("k")}
	s.deps.Narrow = func(_ context.Context, _ storage.RangeID, q *keyindex.Query) bool {
		index.Narrow(q)
		return true
	}
	forwards, _ := fetchOffsets(t, s, &v1.FetchRequest{Filter: key})
	backwards, _ := readBackwards(t.Context(), t, s, 1, key)
	if got := append(forwards, listOffsets(t, backwards)...); !slices.Equal(got, []storage.Offset{50, 50}) {
		t.Errorf("got the offsets %v, want 50 in each direction", got)
	}
}

func TestReadsByKeyStopAtAnEraseMarker(t *testing.T) {
	f, k := newFakes(t), []byte("k")
	value, marker := batch.Record{Key: k, Value: []byte("v")}, batch.Record{Key: k, Tombstone: true, Erase: true}
	other := batch.Record{Key: []byte("other"), Tombstone: true, Erase: true}
	for i, records := range [][]batch.Record{{value}, {value, marker, value, other, {Key: k, Tombstone: true}}} {
		var b batch.Builder
		for _, r := range records {
			must(0, b.Add(&r, 0))
		}
		f.addBatch(t, &b, storage.Offset(i))
	}
	f.committed, f.written = 6, 6
	for want, filter := range map[int]*v1.Filter{
		6: nil, 3: {Key: textPayload("k")}, 1: {Key: textPayload("k"), Contains: textPayload("v")},
	} {
		for count := range int32(4) {
			if got, _ := readBackwards(t.Context(), t, f.service(), count, filter); len(got) != want {
				t.Errorf("count %d, filter %v: %v", count, filter, got)
			}
		}
	}
	if err := getKey(t, f.service()); err == nil || reasonOf(err) != v1.Reason_RECORD_NOT_FOUND {
		t.Errorf("GET of a deleted key: %v", err)
	}
}

// getKey calls the HTTP route for the key k.
func getKey(t *testing.T, s *Service) error {
	req := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil)
	req.SetPathValue("topic", "t")
	req.SetPathValue("key", "k")
	return s.serveKey(httptest.NewRecorder(), req, nil)
}

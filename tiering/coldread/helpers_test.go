package coldread

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"testing"

	"go.uber.org/goleak"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// made is a sealed segment's file and what is recorded of it.
type made struct {
	Object
	file    []byte
	batches []batch.Header
	at      []int64 // where each batch begins
}

// spec says what a segment is made of: the payload bytes of each batch.
type spec struct {
	seq     uint32
	base    storage.Offset
	table   int // bytes of the producer table, which make the header long
	sizes   []int
	control int // every so manieth batch is a control batch; 0: none
	first   storage.Time
	fill    byte
}

func build(t testing.TB, s spec) *made {
	t.Helper()
	id := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{7}}, Seq: s.seq}
	h := segment.Header{ID: id, Topic: "t", Base: s.base, CreateTime: 1, Table: make([]byte, s.table)}
	h.IndexesTimes = s.base%2 == 1 // so that tests meet both format versions
	file, err := h.Encode()
	if err != nil {
		t.Fatal(err)
	}
	m := &made{}
	summary := segment.NewSummary(h, len(file))
	var b batch.Builder
	var raw []byte
	for i, size := range s.sizes {
		b.Reset()
		opts := batch.Options{}
		if s.control > 0 && i%s.control == 1 {
			size, opts.Kind = 10, batch.KindControl
		}
		for left := size; left > 0; left -= 1 << 19 {
			value := bytes.Repeat([]byte{byte(i), s.fill}, max(1, min(left, 1<<19)/2))
			if err := b.Add(&batch.Record{Value: value, Time: storage.Time(i)}, 0); err != nil {
				t.Fatal(err)
			}
		}
		if raw, err = b.Build(raw[:0], opts); err != nil {
			t.Fatal(err)
		}
		// Several batches have the same time.
		batch.Stamp(raw, summary.End.Next(), s.first+storage.Time(10*(i/3)), storage.Slice{})
		bh, err := batch.ParseHeader(raw)
		if err == nil {
			m.at, m.batches = append(m.at, summary.Pos), append(m.batches, bh)
			err = summary.Add(&bh, raw)
		}
		if err != nil {
			t.Fatal(err)
		}
		file = append(file, raw...)
	}
	m.file = append(file, summary.Footer()...)
	m.Object = Object{
		Key: fmt.Sprintf("v1/seg-%d-%d", s.seq, s.base), Bytes: int64(len(m.file)), ID: id,
		Base: s.base, End: summary.End, Data: summary.Pos, Digest: summary.Digest,
	}
	return m
}

// drawSizes draws n payload sizes of around mean bytes.
func drawSizes(rng *rand.Rand, n, mean int) []int {
	out := make([]int, n)
	for i := range out {
		out[i] = 2 + rng.IntN(2*mean)
	}
	return out
}

func put(t testing.TB, b objectstore.Bucket, segs ...*made) {
	t.Helper()
	for _, m := range segs {
		if _, err := b.Put(t.Context(), m.Key, objectstore.ContentOf(m.file), objectstore.PutOptions{}); err != nil {
			t.Fatal(err)
		}
	}
}

// start makes a Reader that lives until stop, at the latest the test's end.
func start(t testing.TB, cfg Config, b objectstore.Bucket) (r *Reader, stop func()) {
	t.Helper()
	r, err := New(cfg, Deps{Bucket: b})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- r.Run(ctx) }()
	ended := false
	stop = func() {
		if !ended {
			ended = true
			cancel()
			if err := <-done; err != nil {
				t.Error(err)
			}
		}
	}
	t.Cleanup(stop)
	return r, stop
}

// failer is what rapid's and testing's T have in common.
type failer interface {
	Helper()
	Fatalf(format string, args ...any)
}

// check holds an answer against the file.
func (m *made) check(t failer, got []reader.Batch, from storage.Offset, limit storage.End, maxBytes int) {
	t.Helper()
	if err := m.wrong(got, from, limit, maxBytes); err != nil {
		t.Fatalf("read from %d below %d: %v", from, limit, err)
	}
}

// wrong is what an answer has against it, byte for byte: it must be whole batches of the file, the
// first holding from, none beyond limit.
func (m *made) wrong(got []reader.Batch, from storage.Offset, limit storage.End, maxBytes int) error {
	if len(got) == 0 {
		return errors.New("nothing")
	}
	i := 0
	for i < len(m.batches) && !m.batches[i].End().Holds(from) {
		i++
	}
	total := 0
	for k, g := range got {
		if i+k == len(m.batches) {
			return fmt.Errorf("batch %d is behind the end", k)
		}
		want := m.batches[i+k]
		end := m.at[i+k] + int64(want.Size())
		if g.Header != want || !bytes.Equal(g.Data, m.file[m.at[i+k]:end]) || want.End() > limit {
			return fmt.Errorf("batch %d is not the one at %d", k, want.Base)
		}
		total += len(g.Data)
	}
	if len(got) > 1 && total > maxBytes {
		return fmt.Errorf("%d bytes, %d were asked for", total, maxBytes)
	}
	return nil
}

// fast is the pace of a reader that is as fast as can be.
const fast Pace = 1 << 40

// all reads a whole segment in pages and prefetches next, if set, when due. Any error but fail's is
// fatal.
func (m *made) all(t testing.TB, r *Reader, page int, next *made) {
	t.Helper()
	for from := m.Base; m.End.Holds(from); {
		if pace, near := r.NearEnd(m.Object, from); near && next != nil {
			r.Prefetch(next.Object, pace)
		}
		got, err := r.Read(t.Context(), m.Object, from, m.End, page, nil)
		if err != nil {
			t.Fatal(err)
		}
		m.check(t, got, from, m.End, page)
		from = got[len(got)-1].Header.End().Next()
	}
}

// counted adds up what the cache holds, by hand.
func counted(r *Reader) (bytes, unread int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for e := range r.cache.byID.Values() {
		n := e.b.cost(e.id)
		bytes += n
		if r.cache.unread.Peek(e.id) != nil {
			unread += n
		}
	}
	return bytes, unread
}

// sound checks what must hold at any time when nothing runs.
func sound(t failer, r *Reader) {
	t.Helper()
	s := r.Stats()
	bytes, unread := counted(r)
	if s.CacheBytes != bytes || s.CacheBytes > max(0, r.cfg.CacheBytes) ||
		len(slices.Collect(r.cache.byID.Values())) != int(s.Entries) {
		t.Fatalf("the cache says that it holds %d bytes, it holds %d of %d, in %d entries",
			s.CacheBytes, bytes, r.cfg.CacheBytes, s.Entries)
	}
	if s.AheadBytes < unread || s.AheadBytes > r.cfg.AheadBytes+int64(r.cache.unread.Len())*(entryCost+100) {
		t.Fatalf("%d bytes of read-ahead, %d of them here, %d allowed", s.AheadBytes, unread, r.cfg.AheadBytes)
	}
}

// watching is a bucket that notes how many GETs run and of how many bytes, and which of them were
// cancelled.
type watching struct {
	*memstore.Store
	gate              chan struct{} // if not nil, a body's first byte waits for it, or for its context
	opened, cancelled chan objectstore.Range
	moved             func(bytes int64)
}

type watched struct {
	io.ReadCloser
	ctx   context.Context
	w     *watching
	rng   objectstore.Range
	begun bool
}

func (w *watching) Get(
	ctx context.Context, key string, rng objectstore.Range,
) (io.ReadCloser, objectstore.Info, error) {
	if w.moved != nil {
		w.moved(rng.Length)
	}
	rc, info, err := w.Store.Get(ctx, key, rng)
	if err != nil {
		return nil, info, err
	}
	if w.opened != nil {
		w.opened <- rng
	}
	return &watched{ReadCloser: rc, ctx: ctx, w: w, rng: rng}, info, nil
}

func (b *watched) Read(p []byte) (int, error) {
	if !b.begun && b.w.gate != nil {
		select {
		case <-b.w.gate:
		case <-b.ctx.Done():
			b.w.cancelled <- b.rng
			return 0, context.Cause(b.ctx)
		}
	}
	b.begun = true
	return b.ReadCloser.Read(p)
}

func (b *watched) Close() error {
	if b.w.moved != nil {
		b.w.moved(-b.rng.Length)
	}
	return b.ReadCloser.Close()
}

package coldread

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// rotted stores a segment with a corrupt header and footer.
func rotted(t *testing.T, s *memstore.Store, m *made, file []byte) {
	t.Helper()
	file = bytes.Clone(file)
	for i := m.Data; i < m.Bytes; i++ {
		file[i] ^= 0x55
	}
	for i := range m.at[0] {
		file[i] ^= 0x55
	}
	put(t, s, &made{Object: m.Object, file: file})
}

// Reads by offset and time succeed, and Deps.Rebuilt is called.
func TestCorruptFooterIsRebuiltOnce(t *testing.T) {
	inv.Covers(t, "INV-R3")
	m := build(t, spec{sizes: drawSizes(rand.New(rand.NewPCG(1, 8)), 90, 9000), table: 300_000, base: 77, control: 7})
	s := memstore.New(memstore.Config{})
	rotted(t, s, m, m.file)
	reported := 0
	r, stop := start(t, Config{ChunkBytes: 64 << 10}, s)
	r.deps.Rebuilt = func(o Object) {
		reported++
		if o != m.Object {
			t.Errorf("reported %+v", o)
		}
	}
	m.all(t, r, 50_000, nil)
	for i, h := range m.batches {
		first := i
		for first > 0 && m.batches[first-1].AppendTime == h.AppendTime {
			first--
		}
		if at, err := r.OffsetAt(t.Context(), m.Object, h.AppendTime); err != nil || at != m.batches[first].Base {
			t.Fatalf("time of batch %d: %d, %v", i, at, err)
		}
	}
	if st := r.Stats(); reported != 1 || st.Fetched > 3*m.Bytes || st.Damaged != 0 {
		t.Errorf("reported %d times, %+v", reported, st)
	}
	stop()
	sound(t, r)
}

func TestTruncatedFooterIsRebuilt(t *testing.T) {
	inv.Covers(t, "INV-R3")
	m := build(t, spec{sizes: drawSizes(rand.New(rand.NewPCG(1, 8)), 90, 9000), table: 300_000, base: 77, control: 7})
	for _, left := range []int64{m.Bytes - 1, m.Data + 20, m.Data} {
		s := memstore.New(memstore.Config{})
		put(t, s, &made{Object: m.Object, file: m.file[:left]})
		reported := 0
		r, stop := start(t, Config{ChunkBytes: 64 << 10}, s)
		r.deps.Rebuilt = func(Object) { reported++ }
		m.all(t, r, 50_000, nil)
		if reported != 1 {
			t.Errorf("%d bytes of its footer are left: reported %d times", left-m.Data, reported)
		}
		stop()
	}
}

// Each read scans the whole object but still succeeds.
func TestCorruptFooterWithoutCache(t *testing.T) {
	inv.Covers(t, "INV-T11")
	m := build(t, spec{sizes: []int{9000, 9000, 9000}})
	s := memstore.New(memstore.Config{})
	rotted(t, s, m, m.file)
	r, _ := start(t, Config{CacheBytes: -1}, s)
	m.all(t, r, 1, nil)
}

// The failure is cached to avoid repeated scans.
func TestRebuiltForeignFooterIsRejected(t *testing.T) {
	inv.Covers(t, "INV-T10")
	even := []int{5000, 5000, 5000, 5000}
	m, twin := build(t, spec{sizes: even, first: 1000, fill: 1}), build(t, spec{sizes: even, first: 2000, fill: 2})
	short := bytes.Clone(m.file)
	copy(short[m.at[3]:m.Data], make([]byte, m.Data-m.at[3]))
	lost := bytes.Clone(m.file)
	lost[m.at[0]] ^= 1
	for what, c := range map[string]struct {
		file []byte
		pos  int64
	}{"a twin": {twin.file, m.Data}, "its end is gone": {short, m.at[3]}, "its first batch has no header": {lost, 0}} {
		synctest.Test(t, func(t *testing.T) {
			s := memstore.New(memstore.Config{})
			rotted(t, s, m, c.file)
			r, stop := start(t, Config{ChunkBytes: 16 << 10}, s) // the footer has its own GET
			defer stop()
			refused := func() {
				t.Helper()
				got, err := r.Read(t.Context(), m.Object, 0, m.End, 1, nil)
				var d *Damage
				if !errors.As(err, &d) || d.Key != m.Key || d.Pos != c.pos || len(got) > 0 {
					t.Errorf("%s: %d batches, %v", what, len(got), err)
				}
			}
			refused()
			before := r.Stats().Fetched
			refused()
			if more := r.Stats().Fetched - before; more >= m.Data {
				t.Errorf("%s: %d bytes were fetched to find the same damage", what, more)
			}
			<-time.After(rescanInterval + time.Second)
			put(t, s, m) // a person has put the right one back
			m.all(t, r, 1, nil)
		})
	}
}

func TestCorruptFooterAndBatchLoseOneBatch(t *testing.T) {
	inv.Covers(t, "INV-T10")
	m := build(t, spec{sizes: []int{9000, 9000, 9000}})
	s := memstore.New(memstore.Config{})
	file := bytes.Clone(m.file)
	file[m.at[2]-1] ^= 1
	rotted(t, s, m, file)
	r, _ := start(t, Config{}, s)
	for i, h := range m.batches {
		got, err := r.Read(t.Context(), m.Object, h.Base, m.End, 1, nil)
		if i == 1 {
			if !errors.Is(err, storage.ErrCorrupt) || len(got) > 0 {
				t.Errorf("the rotted batch: %d, %v", len(got), err)
			}
			continue
		}
		if err != nil {
			t.Fatalf("batch %d: %v", i, err)
		}
		m.check(t, got, h.Base, m.End, 1)
	}
}

// A reader that timed out finds the footer rebuilt on retry. A store failure during the scan is not
// damage.
func TestScanOutlivesItsReader(t *testing.T) {
	m := build(t, spec{sizes: []int{1000, 1000}})
	s := memstore.New(memstore.Config{})
	rotted(t, s, m, m.file)
	w := &watching{
		Store: s, opened: make(chan objectstore.Range, 10), cancelled: make(chan objectstore.Range, 10),
		gate: make(chan struct{}, 10),
	}
	r, _ := start(t, Config{}, w)
	ctx, cancel := context.WithCancel(t.Context())
	left := make(chan error)
	go func() {
		_, err := r.Read(ctx, m.Object, 0, m.End, 1, nil)
		left <- err
	}()
	for i, want := range []int64{0, m.Data, 0} { // the small object, its footer once more, and the scan
		if rng := <-w.opened; rng.Offset != want {
			t.Fatalf("GET from %d", rng.Offset)
		}
		if i < 2 {
			w.gate <- struct{}{}
		}
	}
	cancel()
	if err := <-left; !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	close(w.gate)
	m.all(t, r, 1, nil)
	if len(w.cancelled) > 0 {
		t.Error("the scan ended with its reader")
	}

	rotted(t, s, m, m.file)
	fresh, _ := start(t, Config{}, s)
	s.Inject(memstore.Fault{Kind: memstore.ShortBody, Op: memstore.Get, Skip: 2, Times: 1})
	if _, err := fresh.Read(t.Context(), m.Object, 0, m.End, 1, nil); !errors.Is(err, storage.ErrUnavailable) ||
		errors.Is(err, storage.ErrCorrupt) {
		t.Errorf("a body that broke off: %v", err)
	}
	m.all(t, fresh, 1, nil)
}

func TestCheckBypassesCache(t *testing.T) {
	m := build(t, spec{sizes: []int{1000, 1000}})
	s := memstore.New(memstore.Config{})
	put(t, s, m)
	r, _ := start(t, Config{}, s)
	if err := r.Check(t.Context(), m.Object); err != nil || r.Stats().Entries != 0 {
		t.Errorf("got %v, %+v; want Entries 0", err, r.Stats())
	}
	m.all(t, r, 1, nil)
	if err := r.Check(t.Context(), m.Object); err != nil || !r.cache.has(chunkID{r, m.Key, footerChunk}) {
		t.Errorf("%v, or a footer that is in use was dropped", err)
	}
	if err := errors.Join(s.Delete(t.Context(), []string{m.Key})...); err != nil {
		t.Fatal(err)
	}
	if err := r.Check(t.Context(), m.Object); !errors.Is(err, ErrGone) {
		t.Errorf("it is gone: %v", err)
	}
}

// delayed takes 10 ms for each GET.
type delayed struct{ objectstore.Bucket }

func (d delayed) Get(ctx context.Context, key string, r objectstore.Range) (io.ReadCloser, objectstore.Info, error) {
	<-time.After(10 * time.Millisecond)
	return d.Bucket.Get(ctx, key, r)
}

// A read that has rebuilt the footer can join another's GET of the whole object, which fails on it.
func TestCorruptFooterFailsNoConcurrentRead(t *testing.T) {
	inv.Covers(t, "INV-R3")
	m := build(t, spec{sizes: []int{3000, 3000}})
	for _, later := range []time.Duration{5, 15, 25, 35} {
		synctest.Test(t, func(t *testing.T) {
			s := memstore.New(memstore.Config{})
			rotted(t, s, m, m.file)
			r, stop := start(t, Config{}, delayed{s})
			defer stop()
			errs := make(chan error)
			for _, wait := range []time.Duration{0, later * time.Millisecond} {
				time.AfterFunc(wait, func() {
					_, err := r.Read(t.Context(), m.Object, m.Base, m.End, 1<<20, nil)
					errs <- err
				})
			}
			if err := errors.Join(<-errs, <-errs); err != nil {
				t.Errorf("a second read %d ms later: %v", later, err)
			}
		})
	}
}

package coldread

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// Segments, chunk sizes, cache sizes and read order are random. OffsetAt is compared with a linear
// scan.
func TestReadsMatchSegmentFile(t *testing.T) {
	inv.Covers(t, "INV-T10", "INV-T11")
	rapid.Check(t, func(rt *rapid.T) {
		rng := rand.New(rand.NewPCG(rapid.Uint64().Draw(rt, "seed"), 1))
		s := memstore.New(memstore.Config{})
		var segs []*made
		for i := range rapid.IntRange(1, 3).Draw(rt, "segments") {
			mean := rapid.SampledFrom([]int{8, 400, 9000, 90_000}).Draw(rt, "mean")
			segs = append(segs, build(t, spec{
				seq: uint32(i), base: storage.Offset(rng.IntN(1000)),
				table: rapid.SampledFrom([]int{0, 5000, 70_000}).Draw(rt, "table"),
				sizes: drawSizes(rng, 1+rng.IntN(60), mean), control: rng.IntN(4), first: 100,
			}))
		}
		put(t, s, segs...)
		chunk := rapid.SampledFrom([]int64{minChunk, 1000, 4096, 64 << 10}).Draw(rt, "chunk")
		r, stop := start(t, Config{
			ChunkBytes: chunk, GetBytes: chunk * rapid.Int64Range(1, 8).Draw(rt, "get"),
			CacheBytes:       rapid.SampledFrom([]int64{-1, 100, 5 << 10, 100 << 10, 1 << 20}).Draw(rt, "cache"),
			ReaderAheadBytes: rapid.SampledFrom([]int64{-1, 0, chunk, 3 * chunk, 30 * chunk}).Draw(rt, "ahead"),
		}, s)
		defer stop()
		next := map[*made]storage.Offset{}
		for range rapid.IntRange(1, 60).Draw(rt, "reads") {
			m := segs[rng.IntN(len(segs))]
			from := m.Base + storage.Offset(rng.IntN(int(uint64(m.End)-uint64(m.Base))))
			if o, ok := next[m]; ok && m.End.Holds(o) && rng.IntN(3) > 0 {
				from = o
			}
			limit, maxBytes := m.End, rng.IntN(200_000)
			if rng.IntN(4) == 0 {
				limit = m.batches[rng.IntN(len(m.batches))].End()
			}
			switch rng.IntN(6) {
			case 0:
				r.Prefetch(m.Object, fast)
			case 1:
				at := storage.Time(rng.IntN(10*len(m.batches)/3+20)) + 95
				if got, err := r.OffsetAt(t.Context(), m.Object, at); err != nil || got != m.offsetAt(at) {
					rt.Fatalf("offset at %d: %d, %v, want %d", at, got, err, m.offsetAt(at))
				}
			}
			got, err := r.Read(t.Context(), m.Object, from, limit, maxBytes, nil)
			if err != nil {
				rt.Fatal(err)
			}
			if !limit.Holds(from) {
				if len(got) > 0 {
					rt.Fatalf("%d batches at %d, limit %d", len(got), from, limit)
				}
				continue
			}
			m.check(rt, got, from, limit, maxBytes)
			next[m] = got[len(got)-1].Header.End().Next()
		}
		stop()
		sound(rt, r)
	})
}

func (m *made) offsetAt(at storage.Time) storage.Offset {
	for _, h := range m.batches {
		if h.AppendTime >= at {
			return h.Base
		}
	}
	return m.End.Next()
}

func TestReadBoundaryCases(t *testing.T) {
	// Of 2, 1 (control), 2 and 1 records.
	m := build(t, spec{base: 100, sizes: []int{1 << 20, 3 << 19, 1 << 20, 8}, control: 3})
	s := memstore.New(memstore.Config{})
	put(t, s, m)
	r, _ := start(t, Config{}, s)
	if m.End != 106 || m.batches[1].Kind != batch.KindControl {
		t.Fatalf("got %+v, want the end 106, and a control batch second", m.batches)
	}
	read := func(from storage.Offset, limit storage.End) (int, error) {
		got, err := r.Read(t.Context(), m.Object, from, limit, 16<<20, nil)
		if len(got) > 0 {
			m.check(t, got, from, limit, 16<<20)
		}
		return len(got), err
	}
	for _, c := range []struct {
		from  storage.Offset
		limit storage.End
		some  bool
		err   error
	}{
		{100, 106, true, nil},
		{101, 106, true, nil},
		{102, 103, true, nil},
		{105, 106, true, nil},
		{105, 1 << 40, true, nil},
		{106, 106, false, nil},
		{106, 1 << 40, false, nil},
		{103, 103, false, nil},
		{104, 102, false, nil},
		{100, 101, false, storage.ErrInvalid},
		{103, 104, false, storage.ErrInvalid},
		{100, 104, true, nil},
		{99, 106, false, storage.ErrBeyondEnd},
		{107, 1 << 40, false, storage.ErrBeyondEnd},
	} {
		if n, err := read(c.from, c.limit); (n > 0) != c.some || !errors.Is(err, c.err) {
			t.Errorf("from %d below %d: %d batches, %v", c.from, c.limit, n, err)
		}
	}
	if got, err := r.Read(t.Context(), m.Object, 100, m.End, 10, func(int) []byte { return nil }); !errors.Is(err,
		storage.ErrOverloaded) || got != nil {
		t.Errorf("without memory: %d batches, %v", len(got), err)
	}
	for what, change := range map[string]func(*Object){
		"no key": func(o *Object) { o.Key = "" }, "no data": func(o *Object) { o.Data = 0 },
		"no footer": func(o *Object) { o.Bytes = o.Data }, "a huge footer": func(o *Object) { o.Bytes += 1 << 20 },
		"no offsets": func(o *Object) { o.End = 100 },
	} {
		o, calls := m.Object, s.Calls(memstore.Any)
		change(&o)
		if got, err := r.Read(t.Context(), o, 100, 106, 1, nil); !errors.Is(err, storage.ErrInvalid) || got != nil ||
			s.Calls(memstore.Any) != calls {
			t.Errorf("%s: %d batches, %v", what, len(got), err)
		}
		if _, err := r.OffsetAt(t.Context(), o, 1); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", what, err)
		}
	}
}

// A maximum-size batch spans nine chunks and is read even without a cache.
func TestLargestBatch(t *testing.T) {
	value := make([]int, 2)
	value[0], value[1] = 8<<20-1000, 8<<20-1000
	m := build(t, spec{sizes: append([]int{500_000}, value...)})
	for _, cache := range []int64{0, -1, 2 << 20} {
		s := memstore.New(memstore.Config{})
		put(t, s, m)
		r, _ := start(t, Config{CacheBytes: cache}, s)
		m.all(t, r, 1, nil)
		if gets := s.Calls(memstore.Get); gets > 8 && cache == 0 {
			t.Errorf("%d GETs for %d bytes", gets, m.Bytes)
		}
	}
}

func TestPointReadFetchesOneChunk(t *testing.T) {
	m := build(t, spec{sizes: drawSizes(rand.New(rand.NewPCG(1, 2)), 200, 60_000)})
	s := memstore.New(memstore.Config{})
	put(t, s, m)
	for i, h := range m.batches {
		first, last := m.at[i]>>20, (m.at[i]+int64(h.Size())-1)>>20
		if first != last || i == 0 {
			continue
		}
		r, stop := start(t, Config{}, s)
		before := s.Calls(memstore.Get)
		got, err := r.Read(t.Context(), m.Object, h.Base, m.End, 1, nil)
		if err != nil {
			t.Fatal(err)
		}
		m.check(t, got, h.Base, m.End, 1)
		stop()
		st := r.Stats()
		if gets := int64(s.Calls(memstore.Get) - before); gets != st.Gets || gets != 2 ||
			st.Fetched > 1<<20+m.Bytes-m.Data {
			t.Fatalf("batch %d at %d: %d GETs, %+v", i, m.at[i], gets, st)
		}
	}
}

// scaled is the default configuration with everything a sixteenth of its size, so that a segment of
// 16 MiB stands for one of 256.
var scaled = Config{
	ChunkBytes: 64 << 10, GetBytes: 512 << 10, CacheBytes: 16 << 20, InFlightBytes: 4 << 20, ReaderAheadBytes: 1 << 20,
	AheadBytes: 8 << 20,
}

// TestSequentialCost: four full segments, one GiB at the scale of this test, are read with at most
// 150 GETs and 1.05 bytes for each byte delivered, whatever the size of a page.
func TestSequentialCost(t *testing.T) {
	s := memstore.New(memstore.Config{})
	var segs []*made
	for i := range 4 {
		segs = append(segs, build(t, spec{
			seq: uint32(i), sizes: drawSizes(rand.New(rand.NewPCG(uint64(i), 3)), 1024, 16_384),
		}))
	}
	put(t, s, segs...)
	for _, page := range []int{8 << 10, 256 << 10, 1 << 20} {
		t.Run(fmt.Sprint(page), func(t *testing.T) {
			before := s.Calls(memstore.Get)
			r, stop := start(t, scaled, s)
			for i, m := range segs {
				var next *made
				if i+1 < len(segs) {
					next = segs[i+1]
				}
				m.all(t, r, page, next)
			}
			stop()
			sound(t, r)
			st, gets := r.Stats(), int64(s.Calls(memstore.Get)-before)
			var data int64
			for _, m := range segs {
				data += m.Data - m.at[0]
			}
			if st.Delivered != data || st.Gets != gets {
				t.Errorf("%d bytes delivered of %d, %d GETs counted of %d", st.Delivered, data, st.Gets, gets)
			}
			perGiB := float64(gets) * (1 << 26) / float64(data)
			if perGiB > 150 || float64(st.Fetched) > 1.05*float64(st.Delivered) || st.Unread > 0 {
				t.Errorf("%.0f GETs for a GiB, %d bytes fetched for %d: %+v", perGiB, st.Fetched, st.Delivered, st)
			}
		})
	}
}

func TestPartialPageReadsStaySequential(t *testing.T) {
	m := build(t, spec{sizes: drawSizes(rand.New(rand.NewPCG(4, 3)), 1024, 16_384), base: 3})
	s := memstore.New(memstore.Config{})
	put(t, s, m)
	r, stop := start(t, scaled, s)
	for from := m.Base; m.End.Holds(from); {
		got, err := r.Read(t.Context(), m.Object, from, m.End, 200_000, nil)
		if err != nil {
			t.Fatal(err)
		}
		m.check(t, got, from, m.End, 200_000)
		from = got[len(got)/2].Header.End().Next() // some way into the page
	}
	stop()
	sound(t, r)
	if st := r.Stats(); float64(st.Gets) > 150./4 || float64(st.Fetched) > 1.05*float64(m.Data) {
		t.Errorf("%d bytes: %+v", m.Data, st)
	}
}

// TestRandomReadsAreNotSequential: reads here and there fetch no more than their chunks, however
// many there are.
func TestRandomReadsAreNotSequential(t *testing.T) {
	m := build(t, spec{sizes: drawSizes(rand.New(rand.NewPCG(4, 4)), 1024, 8192)})
	s := memstore.New(memstore.Config{})
	put(t, s, m)
	r, stop := start(t, scaled, s)
	rng := rand.New(rand.NewPCG(1, 1))
	touched := map[int64]bool{}
	for range 300 {
		i := rng.IntN(len(m.batches)/2) * 2 // never the one behind another
		got, err := r.Read(t.Context(), m.Object, m.batches[i].Base, m.End, 1, nil)
		if err != nil {
			t.Fatal(err)
		}
		m.check(t, got, m.batches[i].Base, m.End, 1)
		for n := m.at[i] >> 16; n <= (m.at[i]+int64(m.batches[i].Size())-1)>>16; n++ {
			touched[n] = true
		}
	}
	stop()
	if st := r.Stats(); st.Fetched > int64(len(touched))<<16+m.Bytes-m.Data || st.AheadBytes+st.Unread > 0 {
		t.Errorf("%d chunks: %+v", len(touched), st)
	}
}

// TestSizesOfGets: as shipped, the GETs of a fast sequential reader begin with a chunk of 1 MiB and
// double up to 16 MiB, aligned.
func TestSizesOfGets(t *testing.T) {
	m := build(t, spec{sizes: drawSizes(rand.New(rand.NewPCG(5, 5)), 200, 128<<10)})
	w := &watching{Store: memstore.New(memstore.Config{}), opened: make(chan objectstore.Range, 100)}
	put(t, w, m)
	r, stop := start(t, Config{}, w)
	m.all(t, r, 1<<20, nil)
	stop()
	close(w.opened)
	seen := map[objectstore.Range]bool{}
	for rng := range w.opened {
		seen[rng] = true
	}
	want := []objectstore.Range{{Offset: m.Data, Length: m.Bytes - m.Data}, {Offset: m.at[0], Length: 1<<20 - m.at[0]}}
	for at := int64(1 << 20); at < m.Data; {
		n := min(at, 16<<20, m.Data-at)
		want = append(want, objectstore.Range{Offset: at, Length: n})
		at += n
	}
	for _, rng := range want {
		if !seen[rng] {
			t.Errorf("no GET of %+v", rng)
		}
	}
	if len(seen) != len(want) {
		t.Errorf("%v, want %v", seen, want)
	}
}

// Cache accounting is exact, and an oversized chunk is served uncached.
func TestCacheIsBounded(t *testing.T) {
	inv.Covers(t, "INV-T11")
	m := build(t, spec{sizes: drawSizes(rand.New(rand.NewPCG(8, 8)), 300, 3000)})
	s := memstore.New(memstore.Config{})
	put(t, s, m)
	for _, cache := range []int64{-1, 3000, 20 << 10, 200 << 10} {
		r, stop := start(t, Config{ChunkBytes: 16 << 10, CacheBytes: cache}, s)
		for from := m.Base; m.End.Holds(from); {
			got, err := r.Read(t.Context(), m.Object, from, m.End, 9000, nil)
			if err != nil {
				t.Fatal(err)
			}
			m.check(t, got, from, m.End, 9000)
			from = got[len(got)-1].Header.End().Next()
			if st := r.Stats(); st.CacheBytes > max(0, cache) {
				t.Fatalf("%d bytes in a cache of %d", st.CacheBytes, cache)
			}
		}
		stop()
		sound(t, r)
		if st := r.Stats(); (cache < 0 && st.Entries != 0) ||
			(cache == 200<<10 && (st.Entries < 10 || st.Evicted == 0)) {
			t.Errorf("a cache of %d: %+v", cache, st)
		}
	}
}

func TestValidateReportsAllErrors(t *testing.T) {
	err := Config{ChunkBytes: 100, GetBytes: 150, InFlightBytes: 10, StallTimeout: -1}.Validate()
	joined, ok := err.(interface{ Unwrap() []error })
	if !ok || len(joined.Unwrap()) != 4 || !errors.Is(err, storage.ErrInvalid) {
		t.Errorf("got %v, want 4 in Unwrap and ErrInvalid", err)
	}
	if _, err := New(Config{GetBytes: 1}, Deps{}); !errors.Is(err, storage.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
	if err := (Config{}).Validate(); err != nil {
		t.Error(err)
	}
}

// Slow readers waste little prefetched data, and get large GETs once they speed up.
func TestSlowReaders(t *testing.T) {
	var segs []*made
	for i := range 10 {
		segs = append(segs, build(t, spec{seq: uint32(i), sizes: repeat(15<<10, 800), fill: byte(i)}))
	}
	for _, every := range []time.Duration{time.Second, 10 * time.Second, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			s := memstore.New(memstore.Config{})
			put(t, s, segs...)
			r, stop := start(t, scaled, s)
			defer stop()
			at := make([]storage.Offset, len(segs))
			read := func(i int) {
				got, err := r.Read(t.Context(), segs[i].Object, at[i], segs[i].End, 64<<10, nil)
				if err != nil {
					t.Fatal(err)
				}
				at[i] = got[len(got)-1].Header.End().Next()
			}
			for range 100 {
				for i := range segs {
					read(i)
					<-time.After(every / time.Duration(len(segs)))
				}
			}
			st := r.Stats()
			if over := float64(st.Fetched) / float64(st.Delivered); over > 1.5 {
				t.Errorf("a page each %v: %.1f times what was read was fetched: %+v", every, over, st)
			}
			for segs[0].End.Holds(at[0]) {
				read(0)
			}
			if now := r.Stats(); now.Gets-st.Gets > 25 { // of 80 chunks
				t.Errorf("a reader that has become fast: %d GETs", now.Gets-st.Gets)
			}
		})
	}
}

// Readers share one limit even with equal keys, and a closed Reader frees its entries.
func TestSharedMemory(t *testing.T) {
	cfg := Config{ChunkBytes: 16 << 10, CacheBytes: 200 << 10}
	memory := NewMemory(cfg)
	var all []*made
	var readers []*Reader
	for i := range 4 { // the same name each time, and other bytes
		m, s := build(t, spec{sizes: repeat(3000, 60), fill: byte(i)}), memstore.New(memstore.Config{})
		put(t, s, m)
		r, err := New(cfg, Deps{Bucket: s, Memory: memory})
		if err != nil {
			t.Fatal(err)
		}
		all, readers = append(all, m), append(readers, r)
	}
	for range 2 {
		for i, r := range readers {
			all[i].all(t, r, 9000, nil)
			if st := r.Stats(); st.CacheBytes > cfg.CacheBytes || st.CacheBytes < cfg.CacheBytes/2 {
				t.Fatalf("all together keep %d bytes, of %d", st.CacheBytes, cfg.CacheBytes)
			}
		}
	}
	over, cancel := context.WithCancel(t.Context())
	cancel()
	for _, r := range readers {
		if err := r.Run(over); err != nil {
			t.Error(err)
		}
	}
	if st := readers[0].Stats(); st.CacheBytes+st.Entries+st.AheadBytes != 0 {
		t.Errorf("got %+v, want an empty cache", st)
	}
}

func TestSmallObjectCostsOneGet(t *testing.T) {
	m := build(t, spec{sizes: []int{3000, 3000, 3000}, table: 500})
	s := memstore.New(memstore.Config{})
	put(t, s, m)
	r, _ := start(t, Config{}, s)
	if err := r.Check(t.Context(), m.Object); err != nil || r.Stats().Fetched != m.Bytes-m.Data {
		t.Errorf("a check must fetch only the footer: %v, %+v", err, r.Stats())
	}
	m.all(t, r, 1, nil)
	if gets := s.Calls(memstore.Get); gets != 2 {
		t.Errorf("%d GETs for a check and a read", gets)
	}
	sound(t, r)
}

func TestPrefetchOfSmallObjectsIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := memstore.New(memstore.Config{})
		r, stop := start(t, Config{ChunkBytes: 16 << 10, AheadBytes: 64 << 10}, s)
		defer stop()
		for seq := range uint32(MaxObjectsAhead) {
			m := build(t, spec{seq: seq, sizes: []int{10_000}})
			put(t, s, m)
			r.Prefetch(m.Object, fast)
			synctest.Wait()
			sound(t, r)
		}
		if gets := s.Calls(memstore.Get); gets != 6 {
			t.Errorf("%d objects of 10 kB were prefetched into 64 KiB", gets)
		}
	})
}

package coldread

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// Canceled readers do not affect others. The GET ends when the last one leaves.
func TestConcurrentReadsShareOneGet(t *testing.T) {
	m := build(t, spec{sizes: []int{3000, 3000}})
	for _, stay := range []int{1000, 1, 0} {
		synctest.Test(t, func(t *testing.T) {
			w := &watching{
				Store: memstore.New(memstore.Config{}), opened: make(chan objectstore.Range, 10),
				cancelled: make(chan objectstore.Range, 10),
			}
			put(t, w, m)
			r, stop := start(t, Config{ChunkBytes: m.Data, GetBytes: m.Data}, w) // the footer has its own GET
			defer stop()
			if _, err := r.OffsetAt(t.Context(), m.Object, 0); err != nil { // has the footer
				t.Fatal(err)
			}
			w.gate = make(chan struct{})
			ctx, cancel := context.WithCancel(t.Context())
			var read, left atomic.Int64
			var all sync.WaitGroup
			for i := range 1000 {
				mine := ctx
				if i < stay {
					mine = t.Context()
				}
				all.Go(func() {
					got, err := r.Read(mine, m.Object, 0, m.End, 1, nil)
					if errors.Is(err, context.Canceled) && got == nil {
						left.Add(1)
					} else if err == nil && len(got) == 1 {
						read.Add(1)
					}
				})
			}
			synctest.Wait()
			cancel()
			synctest.Wait()
			if n := len(w.cancelled); (n == 1) != (stay == 0) {
				t.Errorf("%d stay, %d GETs were cancelled", stay, n)
			}
			close(w.gate)
			all.Wait()
			st := r.Stats()
			if int(read.Load()) != stay || int(left.Load()) != 1000-stay || len(w.opened) != 2 || st.Joined != 999 ||
				(st.Cancelled == 1) != (stay == 0) {
				t.Errorf("%d stay, %d read, %d left: %+v", stay, read.Load(), left.Load(), st)
			}
			m.all(t, r, 1, nil) // a canceled GET must not be joined
		})
	}
}

// The next segment is ready when the reader arrives, and no prefetched data is wasted.
func TestPrefetchCrossesSegments(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 9))
	one := build(t, spec{seq: 1, sizes: drawSizes(rng, 100, 8000)})
	for _, table := range []int{0, 200_000} { // a header of several chunks is never fetched
		two := build(t, spec{seq: 2, base: storage.Offset(one.End), sizes: drawSizes(rng, 100, 8000), table: table})
		synctest.Test(t, func(t *testing.T) {
			s := memstore.New(memstore.Config{Latency: 20 * time.Millisecond})
			put(t, s, one, two)
			r, stop := start(t, scaled, s)
			defer stop()
			if _, near := r.NearEnd(one.Object, 0); near {
				t.Error("an unknown end was reported as near")
			}
			one.all(t, r, 8000, two)
			synctest.Wait()
			<-time.After(time.Second) // in the bubble: read-ahead arrives
			synctest.Wait()
			began, gets := time.Now(), s.Calls(memstore.Get)
			if st := r.Stats(); st.AheadBytes == 0 || st.Flights != 0 {
				t.Errorf("got %+v, want bytes read ahead, and no request in flight", st)
			}
			got, err := r.Read(t.Context(), two.Object, two.Base, two.End, 8000, nil)
			if err != nil || time.Since(began) != 0 {
				t.Fatalf("%v after %v, %d GETs", err, time.Since(began), s.Calls(memstore.Get)-gets)
			}
			two.check(t, got, two.Base, two.End, 8000)
			two.all(t, r, 8000, nil)
			stop()
			sound(t, r)
			st := r.Stats()
			if over := st.Fetched - st.Delivered; st.Unread > 0 || st.AheadBytes > 0 ||
				over > one.Bytes-one.Data+two.Bytes-two.Data+int64(len(got))*20_000 {
				t.Errorf("got %+v, want nothing unread, and little more fetched than was needed", st)
			}
		})
	}
}

func TestPrefetchIgnoresErrors(t *testing.T) {
	m := build(t, spec{sizes: []int{1000}})
	synctest.Test(t, func(t *testing.T) {
		s := memstore.New(memstore.Config{})
		r, stop := start(t, Config{}, s)
		defer stop()
		r.Prefetch(Object{}, fast)
		r.Prefetch(m.Object, fast)
		synctest.Wait()
		if s.Calls(memstore.Get) != 1 {
			t.Errorf("%d GETs", s.Calls(memstore.Get))
		}
		if _, err := r.Read(t.Context(), m.Object, 0, m.End, 1, nil); !errors.Is(err, ErrGone) {
			t.Errorf("got %v, want ErrGone", err)
		}
	})
}

// Unused prefetched data is evicted only after unreadAfter.
func TestPrefetchIsBounded(t *testing.T) {
	rng := rand.New(rand.NewPCG(2, 2))
	var segs []*made
	for i := range 12 {
		segs = append(segs, build(t, spec{seq: uint32(i), sizes: drawSizes(rng, 40, 16_000)}))
	}
	synctest.Test(t, func(t *testing.T) {
		s := memstore.New(memstore.Config{})
		put(t, s, segs...)
		cfg := Config{
			ChunkBytes: 64 << 10, GetBytes: 128 << 10, ReaderAheadBytes: 256 << 10, AheadBytes: 600 << 10,
			CacheBytes: 8 << 20,
		}
		r, stop := start(t, cfg, s)
		defer stop()
		for _, m := range segs {
			r.Prefetch(m.Object, fast)
			synctest.Wait()
			sound(t, r)
		}
		st := r.Stats()
		if st.AheadBytes < 400<<10 || st.Unread > 0 {
			t.Errorf("got %+v, want at least 400 KiB read ahead, and none discarded", st)
		}
		last := segs[len(segs)-1]
		r.Prefetch(last.Object, fast)
		synctest.Wait()
		if now := r.Stats(); now.Gets != st.Gets {
			t.Errorf("%d GETs without room", now.Gets-st.Gets)
		}
		<-time.After(unreadAfter + time.Second) // in the bubble
		r.Prefetch(last.Object, fast)
		synctest.Wait()
		sound(t, r)
		if now := r.Stats(); now.Gets == st.Gets || now.Unread == 0 {
			t.Errorf("old read-ahead keeps the room: %+v", now)
		}
		for _, m := range segs {
			m.all(t, r, 30_000, nil)
		}
	})
}

// Concurrent GETs stay within the budget, and no reader starves.
func TestInFlightIsBounded(t *testing.T) {
	rng := rand.New(rand.NewPCG(3, 2))
	var segs []*made
	for i := range 20 {
		segs = append(segs, build(t, spec{seq: uint32(i), sizes: drawSizes(rng, 30, 16_000)}))
	}
	synctest.Test(t, func(t *testing.T) {
		var running, most atomic.Int64
		w := &watching{Store: memstore.New(memstore.Config{Latency: 20 * time.Millisecond})}
		put(t, w, segs...)
		w.moved = func(n int64) {
			now := running.Add(n)
			for was := most.Load(); now > was && !most.CompareAndSwap(was, now); was = most.Load() {
			}
		}
		cfg := Config{ChunkBytes: 64 << 10, GetBytes: 256 << 10, InFlightBytes: 300 << 10, CacheBytes: 1 << 20}
		r, stop := start(t, cfg, w)
		var g errgroup.Group
		for _, m := range segs {
			for range 3 {
				g.Go(func() error {
					for from := m.Base; m.End.Holds(from); {
						got, err := r.Read(t.Context(), m.Object, from, m.End, 50_000, nil)
						if err != nil {
							return err
						}
						from = got[len(got)-1].Header.End().Next()
					}
					return nil
				})
			}
		}
		if err := g.Wait(); err != nil {
			t.Error(err)
		}
		stop()
		sound(t, r)
		if most.Load() > 300<<10 || most.Load() < 128<<10 || running.Load() != 0 {
			t.Errorf("%d bytes ran at a time, of %d; %d at the end", most.Load(), 300<<10, running.Load())
		}
	})
}

func TestQueuedReadsTimeOutOnHungStore(t *testing.T) {
	var segs []*made
	for i := range 40 {
		segs = append(segs, build(t, spec{seq: uint32(i), sizes: []int{1000}}))
	}
	synctest.Test(t, func(t *testing.T) {
		s := memstore.New(memstore.Config{})
		put(t, s, segs...)
		s.Inject(memstore.Fault{Kind: memstore.HangBefore, Op: memstore.Get})
		r, stop := start(t, Config{
			ChunkBytes: 256, GetBytes: 256, InFlightBytes: 256, StallTimeout: 10 * time.Second,
		}, s)
		defer stop()
		var all sync.WaitGroup
		for _, m := range segs {
			all.Go(func() {
				began := time.Now()
				_, err := r.Read(t.Context(), m.Object, 0, m.End, 1, nil)
				if took := time.Since(began); !errors.Is(err, storage.ErrUnavailable) || took > 20*time.Second {
					t.Errorf("%v after %v", err, took)
				}
			})
		}
		all.Wait()
	})
}

// TestRunEndsEverything: when Run has returned nothing runs any more, waiting calls included, and
// later calls are refused.
func TestRunEndsEverything(t *testing.T) {
	m := build(t, spec{sizes: []int{1000, 1000}})
	synctest.Test(t, func(t *testing.T) {
		w := &watching{
			Store: memstore.New(memstore.Config{}), gate: make(chan struct{}),
			cancelled: make(chan objectstore.Range, 10),
		}
		put(t, w, m)
		r, stop := start(t, Config{}, w)
		var all sync.WaitGroup
		for range 5 {
			all.Go(func() {
				if _, err := r.Read(t.Context(), m.Object, 0, m.End, 1, nil); !errors.Is(err, storage.ErrClosed) {
					t.Errorf("got %v, want ErrClosed", err)
				}
			})
		}
		synctest.Wait()
		stop()
		all.Wait()
		if st := r.Stats(); len(w.cancelled) != 1 || st.Flights != 0 {
			t.Errorf("got %+v, want 1 in cancelled and Flights 0", st)
		}
		r.Prefetch(m.Object, fast)
		if _, err := r.OffsetAt(t.Context(), m.Object, 0); !errors.Is(err, storage.ErrClosed) {
			t.Errorf("got %v, want ErrClosed", err)
		}
	})
}

// Readers that scan, seek and cancel get correct data despite store faults and a small cache.
func TestManyReaders(t *testing.T) {
	rng := rand.New(rand.NewPCG(3, 7))
	s := memstore.New(memstore.Config{})
	var segs []*made
	for i := range 3 {
		segs = append(segs, build(t, spec{seq: uint32(i), sizes: drawSizes(rng, 100, 9000), control: 5}))
	}
	put(t, s, segs...)
	r, stop := start(t, Config{
		ChunkBytes: 16 << 10, GetBytes: 64 << 10, CacheBytes: 300 << 10, InFlightBytes: 128 << 10,
	}, s)
	for skip := range 40 {
		kind := []memstore.FaultKind{memstore.WrongBody, memstore.ShortBody, memstore.Throttle503}[skip%3]
		s.Inject(memstore.Fault{Kind: kind, Op: memstore.Get, Skip: 10 * skip, Times: 1})
	}
	var all sync.WaitGroup
	for id := range 8 {
		all.Go(func() {
			rng := rand.New(rand.NewPCG(uint64(id), 7))
			m, from := segs[0], storage.Offset(0)
			for range 300 {
				if rng.IntN(20) == 0 || !m.End.Holds(from) {
					m = segs[rng.IntN(len(segs))]
					from = m.batches[rng.IntN(len(m.batches))].Base
				}
				ctx, cancel := context.WithCancel(t.Context())
				if rng.IntN(10) == 0 {
					time.AfterFunc(time.Duration(rng.IntN(200))*time.Microsecond, cancel)
				}
				maxBytes := rng.IntN(40_000)
				got, err := r.Read(ctx, m.Object, from, m.End, maxBytes, nil)
				cancel()
				if err != nil {
					if len(got) > 0 || (!typed(err) && !errors.Is(err, context.Canceled)) {
						t.Errorf("%d batches, %v", len(got), err)
					}
					continue
				}
				if err := m.wrong(got, from, m.End, maxBytes); err != nil {
					t.Error(err)
					return
				}
				from = got[len(got)-1].Header.End().Next()
			}
		})
	}
	all.Wait()
	stop()
	sound(t, r)
	if st := r.Stats(); st.Joined == 0 || st.Evicted == 0 || s.Heal() == 0 {
		t.Errorf("nothing was shared, nothing evicted, or no fault met: %+v", st)
	}
}

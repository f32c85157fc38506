package router

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// streamingPrimary is the primary of any segment. It serves streams with the real pusher.
type streamingPrimary struct {
	mu          sync.Mutex
	ends        map[storage.SegmentID]wire.End // 7 by default
	watchers    map[storage.SegmentID]map[tasks.Waker]bool
	refusal     error // of every connection
	connections []net.Conn
	reported    []storage.SegmentID
	isMuted     atomic.Bool // its pushes are lost
}

func streamFromPrimary(t *testing.T) (*streamingPrimary, *tails) {
	work := tasks.NewGroup()
	t.Cleanup(work.Stop)
	p := &streamingPrimary{
		ends: map[storage.SegmentID]wire.End{}, watchers: map[storage.SegmentID]map[tasks.Waker]bool{},
	}
	s := &tails{start: work.Start, bySegment: map[storage.SegmentID]*tail{}, streams: map[storage.BrokerID]*endStream{}}
	s.reportFailure = func(id storage.SegmentID, _ error) { p.change(func() { p.reported = append(p.reported, id) }) }
	s.connect = func(ctx context.Context, _ storage.BrokerID) (_ net.Conn, err error) {
		near, far := net.Pipe()
		p.change(func() { p.connections, err = append(p.connections, far), p.refusal })
		if err == nil {
			go wire.PushEnds(ctx, mutableConn{far, &p.isMuted}, p)
		}
		return near, err
	}
	return p, s
}

func (p *streamingPrimary) change(apply func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	apply()
}

// mutableConn discards what is written while it is muted.
type mutableConn struct {
	net.Conn
	isMuted *atomic.Bool
}

func (c mutableConn) Write(b []byte) (int, error) {
	if c.isMuted.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

func (p *streamingPrimary) Committed(id storage.SegmentID) (storage.End, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if end, ok := p.ends[id]; ok {
		return end.Committed, end.Err
	}
	return 7, nil
}

func (p *streamingPrimary) Watch(id storage.SegmentID, c tasks.Waker) func() {
	p.change(func() {
		if p.watchers[id] == nil {
			p.watchers[id] = map[tasks.Waker]bool{}
		}
		p.watchers[id][c] = true
	})
	return func() { p.change(func() { delete(p.watchers[id], c) }) }
}

// commit changes the end of a segment. As replica.Service does, it ends the watches of a segment
// that is opened.
func (p *streamingPrimary) commit(segment int, end wire.End) {
	id := remoteSegment(segment).ID
	p.change(func() {
		for c := range p.watchers[id] {
			c.Wake()
		}
		if errors.Is(p.ends[id].Err, storage.ErrUnknownSegment) {
			clear(p.watchers[id])
		}
		p.ends[id] = end
	})
	synctest.Wait()
}

func (p *streamingPrimary) countWatchers() (n int) {
	p.change(func() {
		for _, watchers := range p.watchers {
			n += len(watchers)
		}
	})
	return n
}

func TestSegmentsOfAPrimaryShareOneStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, s := streamFromPrimary(t)
		woken := watchSegments(s, 200)
		synctest.Sleep(10 * wire.EndsHeartbeat)
		p.commit(42, wire.End{Committed: 8})
		end, _ := s.useEnd(remoteSegment(42).ID)
		if got := listWoken(woken); !slices.Equal(got, []int{42}) || end != 8 {
			t.Errorf("the segments %v were woken, and the end is %d; want only 42, and 8", got, end)
		}
		if len(p.connections) != 1 || len(p.reported) != 0 {
			t.Errorf(
				"got %d connections and %d failures, want only one connection",
				len(p.connections),
				len(p.reported),
			)
		}
	})
}

func TestFailedStreamMakesItsEndsUnknown(t *testing.T) {
	inv.Covers(t, "INV-C1")
	for name, fail := range map[string]func(*streamingPrimary){
		"closed": func(p *streamingPrimary) { p.connections[0].Close() },
		"silent": func(p *streamingPrimary) {
			p.isMuted.Store(true)
			synctest.Sleep(wire.EndsHeartbeat + wire.ReadTimeout)
			p.isMuted.Store(false)
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			p, s := streamFromPrimary(t)
			woken, id := watchSegments(s, 2), remoteSegment(1).ID
			synctest.Wait()
			p.change(func() { p.refusal = net.ErrClosed })
			fail(p)
			synctest.Sleep(time.Millisecond)
			if got := listWoken(woken); len(got) != 2 || !s.mayHaveOffset(id, 100) || len(p.reported) != 2 {
				t.Fatalf("%s: %v were woken, and %d reported; want both, and unknown ends", name, got, len(p.reported))
			}
			woken = watchSegments(s, 2)
			p.change(func() { p.refusal, p.ends[id] = nil, wire.End{Committed: 9} })
			synctest.Sleep(2 * tailPause)
			if got := listWoken(woken); !slices.Equal(got, []int{1}) {
				t.Errorf("%s: after the reconnection, %v were woken, want 1", name, got)
			}
		})
	}
}

func TestConfirmedEndIncludesACommitThatWasNotPushed(t *testing.T) {
	inv.Covers(t, "INV-C1")
	synctest.Test(t, func(t *testing.T) {
		p, s := streamFromPrimary(t)
		watchSegments(s, 2)
		synctest.Wait()
		// The producer has its acknowledgement, but the watchers have not been woken yet.
		p.change(func() { p.ends[remoteSegment(2).ID] = wire.End{Committed: 9} })
		both := []*metadata.Segment{remoteSegment(1), remoteSegment(2)}
		if got := s.confirmEnds(t.Context(), both); !slices.Equal(got, []storage.End{7, 9}) {
			t.Errorf("got the ends %v, want 7 and 9", got)
		}
		if got := s.confirmEnds(t.Context(), append(both, remoteSegment(3))); got != nil {
			t.Errorf("with a segment that is not watched, got %v, want none", got)
		}
		p.change(func() { p.ends[remoteSegment(2).ID] = wire.End{Err: storage.ErrFenced} })
		if got := s.confirmEnds(t.Context(), both); got != nil {
			t.Errorf("with a segment that is fenced, got %v, want none", got)
		}
	})
}

func TestSegmentIsPushedAfterItsOpening(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, s := streamFromPrimary(t)
		p.commit(1, wire.End{Err: storage.ErrUnknownSegment})
		watchSegments(s, 1)
		synctest.Wait()
		p.commit(1, wire.End{Committed: 7})
		woken := watchSegments(s, 1)
		p.commit(1, wire.End{Committed: 8})
		if len(listWoken(woken)) != 1 {
			t.Error("a commit after the opening woke nobody")
		}
	})
}

func TestRefusedSegmentKeepsWakingItsWatchers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, s := streamFromPrimary(t)
		p.commit(1, wire.End{Err: storage.ErrFenced})
		for range 5 {
			woken := watchSegments(s, 1)
			synctest.Sleep(tailPause)
			if len(listWoken(woken)) != 1 {
				t.Fatal("a watcher of a fenced segment was not woken")
			}
		}
	})
}

// lineCounter counts the lines of a log.
type lineCounter struct{ atomic.Int64 }

func (c *lineCounter) Write(line []byte) (int, error) {
	c.Add(1)
	return len(line), nil
}

func TestStreamThatAStartingPrimaryRefusesIsRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, s := streamFromPrimary(t)
		var log lineCounter
		p.refusal, s.log = rpc.ErrNoUpgrade, slog.New(slog.NewTextHandler(&log, nil))
		woken := watchSegments(s, 2)
		synctest.Sleep(refusalWarningInterval / 2)
		for want := range int64(3) {
			if got := log.Load(); got != want {
				t.Errorf("got %d warnings, want %d", got, want)
			}
			synctest.Sleep(refusalWarningInterval)
		}
		p.change(func() { p.refusal, p.ends[remoteSegment(1).ID] = nil, wire.End{Committed: 8} })
		synctest.Sleep(2 * tailPause)
		if got := listWoken(woken); !slices.Equal(got, []int{1}) {
			t.Errorf("%v were woken, want 1", got)
		}
		if len(p.reported) != 0 {
			t.Errorf("the refusals requested %d seals, want none", len(p.reported))
		}
	})
}

func TestUnusedStreamEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, s := streamFromPrimary(t)
		signal := tasks.Signal(make(chan struct{}, 1))
		s.watchSegment(remoteSegment(1), 7, signal)()
		cancel := s.watchSegment(remoteSegment(2), 7, signal)
		synctest.Sleep(3 * wire.EndsHeartbeat)
		if p.countWatchers() != 1 {
			t.Errorf("the primary has %d watches, want only that of the segment in use", p.countWatchers())
		}
		cancel()
		synctest.Sleep(3 * wire.EndsHeartbeat)
		if p.countWatchers() != 0 || len(s.streams)+len(s.bySegment) != 0 || len(p.reported) != 0 {
			t.Errorf("%d watches, %d streams and %d failures are left",
				p.countWatchers(), len(s.streams), len(p.reported))
		}
	})
}

// cachedSegments is a follower that has the new batches of some segments in memory.
type cachedSegments map[storage.SegmentID]bool

func (c cachedSegments) FindFollowedEnd(seg *metadata.Segment, _ storage.Offset) (storage.End, bool) {
	return 9, c[seg.ID]
}

func (cachedSegments) ReadFollowed(*metadata.Segment, storage.Offset, storage.End, int) []reader.Batch {
	return nil
}

func TestBatchesThatAFollowerLacksShareOneCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, s := streamFromPrimary(t)
		watchSegments(s, 3)
		synctest.Wait()
		var open []*metadata.Segment
		for i := 1; i <= 3; i++ {
			seg := remoteSegment(i)
			seg.State, seg.Replicas = metadata.SegmentOpen, []storage.BrokerID{seg.Primary(), 99}
			open = append(open, seg)
		}
		r := New(Config{Self: 99}, Deps{
			Followed: cachedSegments{open[1].ID: true},
			Near:     func(storage.BrokerID) bool { return true },
			Impaired: func(storage.BrokerID) bool { return false },
		})
		r.tails = s
		all, from, ends := []int{0, 1, 2}, []storage.Offset{7, 7, 7}, make([]wire.End, 3)
		p.change(func() { p.ends[open[1].ID], p.ends[open[2].ID] = wire.End{Committed: 9}, wire.End{Committed: 9} })
		if rest := r.takeStreamedEnds(t.Context(), all, open, from, ends); !slices.Equal(rest, []int{2}) {
			t.Errorf("the segments %v need a call, want only the one that has grown and is not cached", rest)
		}
		if ends[0].Committed != 7 || ends[1].Committed != 9 {
			t.Errorf("got the ends %v, want 7 and 9", ends[:2])
		}
		if rest := r.takeStreamedEnds(t.Context(), all, open, from, ends); !slices.Equal(rest, all) {
			t.Errorf("once a call is certain, it has the segments %v, want all", rest)
		}
	})
}

package fetch

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/window"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// defaultWindowBytes suits a broker with 2 GiB.
const defaultWindowBytes = 128 << 20

// windowSet has a window for each range that feeds follow on this broker.
type windowSet struct {
	fillers *tasks.Group
	// reads bounds the memory of the fillers' reads. In the budget of responses, stalled clients
	// would stop a filler, and with it all feeds of its range (INV-E3).
	reads *admission.Controller
	// The bytes that feeds have examined, by where they found them.
	fromWindows, fromLog atomic.Int64

	mu      sync.Mutex // also guards every rangeWindow
	pool    *window.Pool
	byRange map[storage.RangeID]*rangeWindow
	shared  sharedPages
}

// rangeWindow is a window that a filler keeps up to date.
type rangeWindow struct {
	*window.Window
	// tried is closed after the filler's first attempt to reach the end of the range, and isLive is
	// set once an attempt has succeeded.
	tried  chan struct{}
	isLive bool
	zone   string // of any feed that has named its zone
}

func newWindowSet(maxBytes int, calls *admission.Controller) *windowSet {
	maxBytes = cmp.Or(maxBytes, defaultWindowBytes)
	sharedBytes := maxBytes / 8
	ws := &windowSet{
		fillers: tasks.NewGroup(),
		pool:    window.NewPool(sizes.Get("fetch.feed-window-bytes", maxBytes-sharedBytes)),
		byRange: map[storage.RangeID]*rangeWindow{},
		shared:  sharedPages{audiences: map[string]*audience{}, maxBytes: sharedBytes},
	}
	if calls != nil {
		ws.reads = calls.WithOwnBudget(int64(maxBytes / 2))
	}
	return ws
}

func (s *Service) hasWindows() bool { return s.deps.Admission != nil }

func (ws *windowSet) withLock(do func()) {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	do()
}

// mayGrow reports whether a range, which may be nil, can still get records.
func mayGrow(r *metadata.Range) bool {
	return r != nil && r.State != metadata.RangeSealed && !r.Restored
}

// openWindow returns the window of a range, which it opens if necessary. It returns nil if the
// range has ended or the service has stopped.
func (s *Service) openWindow(t *metadata.Topic, id storage.RangeID, zone string) *rangeWindow {
	if !mayGrow(t.Range(id)) {
		return nil
	}
	ws := s.windows
	ws.mu.Lock()
	defer ws.mu.Unlock()
	if w := ws.byRange[id]; w != nil {
		w.zone = cmp.Or(w.zone, zone)
		return w
	}
	w := &rangeWindow{Window: ws.pool.Open(time.Now()), tried: make(chan struct{}), zone: zone}
	if !ws.fillers.Start(func(ctx context.Context) { s.runWindow(ctx, t, id, w) }) {
		w.Close()
		return nil
	}
	ws.byRange[id] = w
	return w
}

// runWindow fills a window, and then closes it. Its feeds open another if they still need one.
func (s *Service) runWindow(ctx context.Context, t *metadata.Topic, id storage.RangeID, w *rangeWindow) {
	f := &filler{s: s, topic: t, id: id, window: w, ticket: s.windows.reads.Background(windowOwner)}
	if !s.deps.Supervisor.Guard(ctx, "feed-window", func() { f.run(ctx) }) {
		_ = pause.For(ctx, pollInterval) // the next window may panic too
	}
	s.windows.withLock(func() {
		delete(s.windows.byRange, id)
		s.windows.shared.dropAll() // no other filler may be left to drop its pages
		w.Close()
	})
}

// Run waits until ctx is done, and then closes the windows.
func (s *Service) Run(ctx context.Context) {
	<-ctx.Done()
	s.windows.fillers.Stop()
}

// PurgeWindows drops the records that the windows of a topic have read before its last compaction
// pass. On return, no window holds or accepts a record that this pass has erased (INV-E4).
func (s *Service) PurgeWindows(t *metadata.Topic) {
	s.windows.withLock(func() {
		s.windows.shared.dropAll()
		for id, w := range s.windows.byRange {
			if id.Topic == t.UID {
				w.NotePasses(t.Compaction.Finished)
			}
		}
	})
}

// WindowStats describes the windows of a broker.
type WindowStats struct {
	Open, Bytes int64
	// FromWindows and FromLog count the bytes that feeds have examined in each place.
	FromWindows, FromLog int64
}

// MeasureWindows returns the current statistics.
func (s *Service) MeasureWindows() WindowStats {
	ws := s.windows
	ws.mu.Lock()
	defer ws.mu.Unlock()
	return WindowStats{
		Open: int64(len(ws.byRange)), Bytes: int64(ws.pool.Bytes() + ws.shared.bytes),
		FromWindows: ws.fromWindows.Load(), FromLog: ws.fromLog.Load(),
	}
}

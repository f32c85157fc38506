package fetch

import (
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// maxQuietTime is how long a reader relies on its watches alone. It then reads all its ranges
// again, and so learns of a failure that no watch reports.
const maxQuietTime = 10 * time.Second

// Watchlist watches the open segments of one reader's positions. A position is quiet if a pass has
// found it at the end of its range, and neither its watch has fired nor the topic has changed
// since. A long poll skips quiet positions, so a reader that keeps its list between pages works
// only on the ranges that have new records.
//
// The zero value is an empty list. It serves one call at a time, and must be closed.
type Watchlist struct {
	woken   chan struct{} // by any watch
	topic   *metadata.Topic
	since   time.Time
	watches []positionWatch // by the index of their position
}

// positionWatch implements tasks.Waker.
type positionWatch struct {
	woken    chan<- struct{}
	at       frontier.Position
	cancel   func() // nil without an open segment
	isAtEnd  bool
	hasFired atomic.Bool
}

func (w *positionWatch) Wake() {
	w.hasFired.Store(true)
	tasks.Notify(w.woken)
}

func (w *positionWatch) stop() {
	if w.cancel != nil {
		w.cancel()
	}
	w.at, w.cancel, w.isAtEnd = frontier.Position{}, nil, false
}

// Len returns the number of positions for which the list holds memory.
func (l *Watchlist) Len() int { return len(l.watches) }

// Close cancels all watches. The list is then empty.
func (l *Watchlist) Close() {
	for i := range l.watches {
		l.watches[i].stop()
	}
	l.topic, l.watches = nil, nil
}

// validate empties the list unless it is recent, and belongs to this version of the topic.
func (l *Watchlist) validate(t *metadata.Topic) {
	if l.topic != t || time.Since(l.since) >= maxQuietTime {
		l.Close()
	}
}

// find returns the watch of position p, which has the index i, if it has not fired. l may be nil.
func (l *Watchlist) find(i int, p *frontier.Position) *positionWatch {
	if l == nil || i >= len(l.watches) || l.watches[i].at != *p || l.watches[i].hasFired.Load() {
		return nil
	}
	return &l.watches[i]
}

func (l *Watchlist) isQuiet(i int, p *frontier.Position) bool {
	w := l.find(i, p)
	return w != nil && w.isAtEnd
}

// watchPositions watches the positions of f that are wanted and not quiet. Call it before reading
// them: what arrives in between then fires a watch.
func (s *Service) watchPositions(
	l *Watchlist, t *metadata.Topic, f *frontier.Frontier, isWanted func(frontier.Position) bool,
) {
	if l.woken == nil {
		l.woken = make(chan struct{}, 1)
	}
	if l.topic != t || len(l.watches) != len(f.Positions) {
		l.Close()
		l.topic, l.since, l.watches = t, time.Now(), make([]positionWatch, len(f.Positions))
		for i := range l.watches {
			l.watches[i].woken = l.woken
		}
	}
	// The signal is not lost, because a watch sets hasFired first, and is then renewed below.
	select {
	case <-l.woken:
	default:
	}
	for i := range f.Positions {
		p, w := &f.Positions[i], &l.watches[i]
		if l.isQuiet(i, p) {
			continue
		}
		w.stop()
		if !isWanted(*p) {
			continue
		}
		w.at = *p
		w.hasFired.Store(false)
		if r := t.Range(p.Range); r != nil && r.Open != nil {
			w.cancel = s.deps.Replicas.Watch(r.Open, storage.EndBefore(p.Offset), w)
		}
	}
}

// markQuiet records that a pass has found position p, which has the index i, at the end of its
// range.
func (s *Service) markQuiet(l *Watchlist, i int, p *frontier.Position) {
	if w := l.find(i, p); w != nil {
		w.isAtEnd = s.willNotify(l.topic, *p)
	}
}

// willNotify reports whether new records at p will fire a watch, because this broker is the primary
// or knows that primary's end.
func (s *Service) willNotify(t *metadata.Topic, p frontier.Position) bool {
	r := t.Range(p.Range)
	return r == nil || r.Open == nil || r.Open.Primary() == s.deps.Self || !s.deps.Replicas.Grown(r.Open, p.Offset)
}

// allRangesNotify reports whether willNotify holds for all positions that a page reads.
func (s *Service) allRangesNotify(t *metadata.Topic, f *frontier.Frontier, b *pageBuilder) bool {
	for i := range f.Positions {
		if p := &f.Positions[i]; !b.watches.isQuiet(i, p) && b.wants(t, *p) && !s.willNotify(t, *p) {
			return false
		}
	}
	return true
}

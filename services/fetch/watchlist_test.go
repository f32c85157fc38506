package fetch

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// watchedRanges is a member of a group, and the ranges that it reads. Each range is empty until it
// grows by three records.
type watchedRanges struct {
	*fakes
	t    *testing.T
	s    *Service
	list Watchlist
	at   frontier.Frontier

	grown   map[uint32]bool
	isKnown bool // the primaries have reported their ends
	wakers  map[uint32]tasks.Waker
	visited []uint32
}

func withWatchedRanges(t *testing.T, test func(*testing.T, *watchedRanges)) {
	synctest.Test(t, func(t *testing.T) {
		p, s := newPrimaries(t)
		w := &watchedRanges{
			fakes: p.fakes, t: t, s: s, at: metadata.Lineage{Topic: p.topic}.Beginning(),
			grown: map[uint32]bool{}, isKnown: true, wakers: map[uint32]tasks.Waker{},
		}
		s.deps.Replicas, s.deps.Tails = w, nil
		w.poll()
		test(t, w)
		w.list.Close()
		if len(w.wakers) > 0 {
			t.Errorf("%d watches remain after Close", len(w.wakers))
		}
	})
}

func (w *watchedRanges) Watch(seg *metadata.Segment, _ storage.End, c tasks.Waker) func() {
	w.visited = append(w.visited, seg.ID.Range.Seq)
	w.wakers[seg.ID.Range.Seq] = c
	return func() { delete(w.wakers, seg.ID.Range.Seq) }
}

func (w *watchedRanges) Grown(seg *metadata.Segment, at storage.Offset) bool {
	w.visited = append(w.visited, seg.ID.Range.Seq)
	return !w.isKnown || (w.grown[seg.ID.Range.Seq] && at == 0)
}

func (w *watchedRanges) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, most int, alloc func(int) []byte,
) ([]reader.Batch, storage.End, error) {
	if !w.grown[seg.ID.Range.Seq] {
		return nil, 0, nil
	}
	return w.fakes.Read(ctx, seg, from, most, alloc)
}

// poll returns the number of records, and the ranges that the page has worked on.
func (w *watchedRanges) poll() (records int, visited []uint32) {
	w.visited = nil
	part := Part{Watchlist: &w.list, Cursor: func(f frontier.Frontier, _ int) (string, error) {
		w.at = f
		return "cursor", nil
	}}
	page, err := w.s.Page(w.t.Context(), w.topic, w.at, &v1.FetchRequest{Topic: "t", WaitMs: 1000}, part)
	if err != nil {
		w.t.Fatal(err)
	}
	slices.Sort(w.visited)
	return len(page.GetRecords()), slices.Compact(w.visited)
}

func TestNextPageVisitsOnlyTheRangesThatHaveChanged(t *testing.T) {
	withWatchedRanges(t, func(t *testing.T, w *watchedRanges) {
		for _, step := range []struct {
			grows uint32
			want  []uint32
		}{{5, []uint32{5}}, {9, []uint32{5, 9}}} {
			w.grown[step.grows] = true
			w.wakers[step.grows].Wake() // between two pages
			if records, visited := w.poll(); records != 3 || !slices.Equal(visited, step.want) {
				t.Errorf("got %d records from the ranges %v, want 3 from %v", records, visited, step.want)
			}
		}
	})
}

func TestRangeIsQuietOnlyWhileItsWatchCanBeTrusted(t *testing.T) {
	inv.Covers(t, "INV-C1")
	for name, change := range map[string]func(*watchedRanges){
		"the primary's end is unknown": func(w *watchedRanges) {
			w.isKnown = false
			w.wakers[5].Wake()
			w.poll()
		},
		"the topic has changed": func(w *watchedRanges) { w.topic = new(*w.topic) },
		"much time has passed":  func(*watchedRanges) { <-time.After(maxQuietTime) },
		"the reader has gone back": func(w *watchedRanges) {
			start := w.at
			w.grown[5] = true
			w.wakers[5].Wake()
			w.poll()
			w.poll()
			w.at = start
		},
	} {
		withWatchedRanges(t, func(t *testing.T, w *watchedRanges) {
			change(w)
			w.grown[5] = true
			if records, _ := w.poll(); records != 3 {
				t.Errorf("%s: got %d records, want 3", name, records)
			}
		})
	}
}

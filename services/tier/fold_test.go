package tier

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/tiering"
)

// newFoldingWorld returns a world that evicts uploaded segments immediately, and folds runs of two
// into pages of four.
func newFoldingWorld(t testing.TB) *world {
	w := newWorld(t)
	w.root.Level = metadata.LevelFold
	w.folds = fold.Config{Segments: 2, PageEntries: 4, After: time.Second}
	w.policy.LocalAge = tiering.Max(time.Duration(0))
	return w
}

// countFolded returns the number of a topic's segments that are folded.
func (w *world) countFolded(t *metadata.Topic) (n int) {
	for _, r := range w.record(t.UID).Ranges() {
		for _, seg := range r.Closed {
			if seg.State == metadata.SegmentFolded {
				n += seg.Count()
			}
		}
	}
	return n
}

// foldedTopic creates a topic of one range with n+1 segments, a minute apart, and waits until the
// first n are folded. n must be even, and the brokers must be running.
func (w *world) foldedTopic(name string, n int) *metadata.Topic {
	w.t.Helper()
	t := w.topic(name, 1)
	for range n + 1 {
		w.seal(t, 0, 3, brokerA, brokerB)
		pass(time.Minute)
	}
	w.await("folded", func() bool { return w.countFolded(t) == n && w.tiered() })
	return w.record(t.UID)
}

func TestEvictedSegmentsAreFoldedIntoFullPages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFoldingWorld(t)
		w.startAll()
		defer w.killAll()
		topic := w.foldedTopic("orders", 10)
		if got := topic.Segments(); got != 4 {
			t.Errorf("%d entries, want two full pages, half a page and the newest segment", got)
		}
		for id, made := range w.made {
			seg, err := w.brokers[brokerC].service.Buckets.Segment(t.Context(), topic, id)
			if err != nil || seg.End != made.End || seg.Digest != made.Digest {
				t.Errorf("segment %s: %+v, %v", id, seg, err)
			}
		}
	})
}

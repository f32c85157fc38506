package watch

import (
	"reflect"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestOverflowReportsAllTopics(t *testing.T) {
	var h Hub
	w := h.Watch()
	w.Take()
	for i := range maxPending + 1 {
		h.Publish([]storage.TopicUID{{byte(i), byte(i >> 8), 1}})
	}
	if ch := w.Take(); !ch.All || len(ch.Topics) != 0 {
		t.Fatalf("beyond the bound: all %v, %d topics", ch.All, len(ch.Topics))
	}
}

func TestSegmentsAreListedUnlessMoreHasChanged(t *testing.T) {
	var h Hub
	w := h.Watch()
	w.Take()
	segmentOf := func(topic byte) storage.SegmentID {
		return storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{topic}}}
	}
	changed, done := h.Wait(storage.TopicUID{1})
	defer done()
	h.Publish([]storage.TopicUID{{2}}, segmentOf(1), segmentOf(2), segmentOf(3))
	h.Publish([]storage.TopicUID{{3}}, segmentOf(1))
	for range maxPending + 2 {
		h.Publish(nil, segmentOf(4))
	}
	got := w.Take()
	want := map[storage.TopicUID][]storage.SegmentID{{1}: {segmentOf(1), segmentOf(1)}, {2}: nil, {3}: nil, {4}: nil}
	if len(got.Topics) != len(want) || !reflect.DeepEqual(got.Segments, want) || len(changed) == 0 {
		t.Errorf("got %v, and %d wake-ups", got, len(changed))
	}
}

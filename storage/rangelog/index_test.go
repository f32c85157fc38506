package rangelog

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

func TestIndexFollowsOpensFencesDropsAndRestarts(t *testing.T) {
	fs := memfs.New(memfs.Options{})
	s := openStore(t, fs)
	stop := run(t, s)
	a, b := testID(0, 0), testID(1, 0)
	expect := func(what string, got []storage.SegmentID, want ...storage.SegmentID) {
		t.Helper()
		slices.SortFunc(got, func(x, y storage.SegmentID) int { return int(x.Range.Seq) - int(y.Range.Seq) })
		if !slices.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", what, got, want)
		}
	}
	create(t, s, a, 0)
	create(t, s, b, 0)
	expect("opened", s.TakeChanged(), a, b)
	expect("in the topic", s.LiveOfTopic(a.Range.Topic), a, b)
	expect("in another topic", s.LiveOfTopic(storage.TopicUID{1: 77}))
	appendBatch(t, s, a, 0, 1)
	if _, err := s.Fence(t.Context(), b, nil); err != nil {
		t.Fatal(err)
	}
	expect("fenced", s.TakeChanged(), b)
	if err := s.Drop(t.Context(), b); err != nil {
		t.Fatal(err)
	}
	expect("after a drop", s.index.byTopic[a.Range.Topic], a)
	stop()
	s = openStore(t, fs)
	defer run(t, s)()
	expect("recovered", s.TakeChanged(), a)
	expect("in the topic after a restart", s.LiveOfTopic(a.Range.Topic), a)
}

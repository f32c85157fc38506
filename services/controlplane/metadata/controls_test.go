package metadata

import (
	"bytes"
	"slices"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestControlCountsSurviveFoldingAndSnapshots(t *testing.T) {
	_, log := evictedLog(t)
	m := New(storage.CurrentLevel)
	for _, c := range log {
		if s, ok := c.(*SealSegment); ok {
			s.Controls = []uint8{0, 1, 1, 1, 2}[s.Segment.Seq]
		}
		must(t, m, c)
	}
	check := func(want ...uint64) {
		t.Helper()
		var snapshot bytes.Buffer
		if err := m.View().WriteSnapshot(&snapshot); err != nil {
			t.Fatal(err)
		}
		if err := m.Restore(&snapshot); err != nil {
			t.Fatal(err)
		}
		var got []uint64
		for _, s := range ordersRange(m).Sealed {
			got = append(got, s.CountControls())
		}
		if !slices.Equal(got, want) {
			t.Fatalf("control batches %v, want %v", got, want)
		}
	}
	check(0, 1, 1, 1, 2)
	fold, p := foldOf(t, ordersRange(m).Sealed[:4]...)
	must(t, m, fold)
	check(3, 2)
	content := contentOf(t, fold.Entry, p)
	must(t, m, unfoldOf(fold.Entry, content.Slice(0, 2), content.At(2), content.Slice(3, 4)))
	check(1, 1, 1, 2)
}

func TestEstimatedControlsLeaveARecordInEachSegment(t *testing.T) {
	parts := shareControls([]*Segment{{controls: 1}},
		&Segment{State: SegmentSealed, End: 5}, &Segment{State: SegmentSealed, Base: 5, End: 6})
	if n := parts[1].CountControls(); n != 0 {
		t.Errorf("a segment with one offset has %d control batches", n)
	}
}

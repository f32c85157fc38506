package restore

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/tier/rebuild"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
)

func TestInputsMustCoverACompactedSegmentExactly(t *testing.T) {
	inv.Covers(t, "INV-B21")
	object := func(base storage.Offset, end storage.End, attempt uint32) rebuild.Object {
		id := storage.SegmentID{Range: rangeID(0, 0), Seq: uint32(base)}
		return rebuild.Object{Name: tiering.Name{Segment: id, Base: base, Attempt: attempt}, End: end}
	}
	const pass = compaction.FirstAttempt
	s := sealed(0, 0, pass+2)
	s.Compacted = &compaction.Segment{Last: 9, Pass: pass + 2}
	m := topic(active(rangeID(0, 0), storage.Slice{}, s))
	first, middle, last := object(0, 3, 1), object(3, 6, 1), object(6, 10, 1)
	for name, c := range map[string]struct {
		found []rebuild.Object
		want  int
	}{
		"all":                {[]rebuild.Object{last, first, middle}, 3},
		"an earlier pass":    {[]rebuild.Object{first, object(0, 6, pass), middle, last}, 2},
		"a dead end":         {[]rebuild.Object{first, object(0, 5, pass), middle, last}, 3},
		"without the first":  {[]rebuild.Object{middle, last}, 0},
		"without the middle": {[]rebuild.Object{first, last}, 0},
		"without the last":   {[]rebuild.Object{first, middle}, 0},
		"past the end":       {[]rebuild.Object{first, middle, object(6, 11, 1)}, 0},
	} {
		if got := chooseInputs(m, &m.Ranges[0], &s, c.found); len(got) != c.want {
			t.Errorf("%s: got %+v", name, got)
		}
	}
}

package salvage

import (
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/storage"
)

func TestOnlyMissingRecordsOfADataDirectoryAreSelected(t *testing.T) {
	const base, none = 10, 0
	here, both := []string{"stopped"}, []string{"stopped", "running"}
	recovered := &v1.Range{State: v1.Range_SEALED, SealedEnd: 1 << 40}
	for name, c := range map[string]struct {
		r    *v1.Range
		seg  *v1.Segment
		want storage.Offset
	}{
		"the only replica":   {&v1.Range{}, &v1.Segment{Replicas: here}, base},
		"another replica":    {&v1.Range{}, &v1.Segment{Replicas: both}, none},
		"in the bucket":      {&v1.Range{}, &v1.Segment{Replicas: here, Object: &v1.StoredObject{}}, none},
		"never acknowledged": {&v1.Range{}, &v1.Segment{State: v1.Segment_ABANDONED}, none},
		"declared lost":      {&v1.Range{}, &v1.Segment{Replicas: both, LostFrom: new(uint64(14))}, 14},
		"lost and trimmed":   {&v1.Range{Start: 17}, &v1.Segment{LostFrom: new(uint64(14))}, 17},
		"trimmed":            {&v1.Range{Start: 12}, &v1.Segment{Replicas: here}, 12},
		"compacted":          {&v1.Range{SealedEnd: 30}, nil, none},
		"an unknown segment": {&v1.Range{SealedEnd: base}, nil, base},
		"before a recovery":  {recovered, &v1.Segment{Replicas: both, End: new(uint64(15))}, none},
		"cut by a recovery":  {recovered, &v1.Segment{Replicas: both, End: new(uint64(20))}, 20},
		"an unknown range":   {nil, nil, base},
	} {
		var id storage.SegmentID
		known := newInventory()
		known.ranges[id.Range.String()], known.segments[id.String()] = c.r, c.seg
		known.last[id.Range.String()] = &v1.Segment{LostFrom: new(uint64(20))}
		from, isMissing := known.findMissing(id, base, here)
		if isMissing != (c.want != none) || (isMissing && from != c.want) {
			t.Errorf("%s: got the offset %d and %t, want %d", name, from, isMissing, c.want)
		}
	}
}

func TestLostTailIsFoundInACompactedSegment(t *testing.T) {
	var id storage.SegmentID
	known := newInventory()
	known.ranges[id.Range.String()] = &v1.Range{SealedEnd: 50}
	known.add(&v1.Segment{Id: "earlier", Range: id.Range.String(), End: new(uint64(30)), LostFrom: new(uint64(20))})
	if from, isMissing := known.findMissing(id, 10, nil); !isMissing || from != 20 {
		t.Errorf("got the offset %d and %t, want 20", from, isMissing)
	}
	if _, isMissing := known.findMissing(id, 30, nil); isMissing {
		t.Error("a replica after the loss is selected")
	}
}

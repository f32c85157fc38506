package salvage

import (
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

func TestOnlyMissingRecordsOfADataDirectoryAreSelected(t *testing.T) {
	const base, none = 10, 0
	here, both := []string{"stopped"}, []string{"stopped", "running"}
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
		"an unknown range":   {nil, nil, base},
	} {
		var id storage.SegmentID
		known := inventory{map[string]*v1.Range{id.Range.String(): c.r}, map[string]*v1.Segment{id.String(): c.seg}}
		from, isMissing := known.findMissing(id, base, here)
		if isMissing != (c.want != none) || (isMissing && from != c.want) {
			t.Errorf("%s: got the offset %d and %t, want %d", name, from, isMissing, c.want)
		}
	}
}

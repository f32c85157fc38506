package space

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestLargestOpenSegmentsAreSealedForSpace(t *testing.T) {
	for name, c := range map[string]struct {
		free        int64
		isFull      bool
		sizes, want []int64
	}{
		"enough room":           {2500, false, []int64{9000}, nil},
		"only what is needed":   {2000, false, []int64{300, 700, 400}, []int64{700, 400}},
		"quiet ranges stay":     {2000, false, []int64{10, 400}, []int64{400}},
		"too little to gain":    {2000, false, []int64{100, 100}, nil},
		"full":                  {1000, true, []int64{0, 5}, []int64{5}},
		"full, without records": {1000, true, []int64{0}, nil},
		"a large batch":         {5000, true, []int64{300, 700}, []int64{700}},
	} {
		var open []OpenSegment
		for i, size := range c.sizes {
			open = append(open, OpenSegment{storage.SegmentID{Seq: uint32(i)}, size})
		}
		report := Report{Free: c.free, Reserve: 1000, Unwritable: c.isFull}
		var got []int64
		for _, id := range report.ChooseSeals(open) {
			got = append(got, c.sizes[id.Seq])
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: sealed %v, want %v", name, got, c.want)
		}
	}
}

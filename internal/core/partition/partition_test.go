package partition

import (
	"math"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestEachNewPartitionIsTheUpperHalfOfAnother(t *testing.T) {
	all := []storage.Slice{{}}
	for count := 1; count < Max; count++ {
		low, high := all[NextToSplit(count)].Halves()
		all[NextToSplit(count)] = low
		all = append(all, high)
		for i, want := range all {
			if got := SliceOf(int32(i), len(all)); got != want || got.First() != PositionOf(int32(i)) {
				t.Fatalf("partition %d of %d has slice %s, want %s", i, len(all), got, want)
			}
		}
	}
}

func TestOffsetsNeverOverflow(t *testing.T) {
	var e Extent
	for range 3 {
		e.Add(Range{Base: MaxOffset}, math.MaxUint64)
	}
	for epoch := range uint32(2) {
		if got, ok := (Topic{Epoch: epoch}).AfterConversion(e, 3); ok {
			t.Errorf("converted to %+v", got)
		}
	}
	if got := (Topic{Epoch: 1}).AfterRestore(e); got.Floor < 0 || got.Allows(Range{}, storage.Slice{}, true) {
		t.Errorf("restored to %+v", got)
	}
}

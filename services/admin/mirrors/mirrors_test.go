package mirrors

import (
	"testing"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func TestCopiedEndExcludesOnlyTheJumpOfALoss(t *testing.T) {
	const base, floor = 5000, 1 << 50
	own := &metadata.Range{Partition: partition.Range{Base: floor}}
	for _, end := range []storage.End{0, 42, 1<<41 + 42} { // the source's offsets can jump too
		copied := &metadata.Range{
			Partition: partition.Range{Copied: true, Base: base}, SealedEnd: end, Children: []storage.RangeID{{Seq: 1}},
		}
		check := func(when string) {
			if got, want := findCopiedEnd(metadata.Partition{copied, own}), base+int64(end); got != want {
				t.Errorf("%s, the copy ends at %d, want %d", when, got, want)
			}
		}
		check("without a loss")
		copied.Children[0].Timeline = 7
		copied.AppendLostTail(metadata.Segment{Base: end.Next()}, metadata.Extent{End: end}, 1)
		check("after a loss")
		copied.Sealed = nil
		check("after the loss is forgotten")
	}
	if got := findCopiedEnd(metadata.Partition{own}); got != 0 {
		t.Errorf("the copy of a partition that was added later ends at %d", got)
	}
}

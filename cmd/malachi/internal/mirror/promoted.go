package mirror

import (
	"context"
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/kafka/source"
)

// formatEnds takes the ends by partition, and prints them as `consume --from` reads them.
func formatEnds(ends []int64) string {
	var cursors []string
	for number, end := range ends {
		cursors = append(cursors, partition.Cursor{Number: int32(number), Offset: end}.String())
	}
	return joinSome(cursors)
}

// findLateEnd returns the first offset of a partition's source that a promoted topic lacks.
func findLateEnd(m *v1.Mirror, copiedEnds []int64, number int) int64 {
	for _, ends := range [][]int64{m.GetLateEndOffsets(), copiedEnds} {
		if number < len(ends) {
			return ends[number]
		}
	}
	return 0 // the source has added the partition since
}

// assessPromoted finds the records and the commits that the source has received since a promotion.
func (c *clusters) assessPromoted(ctx context.Context, cluster *source.Cluster, t *assessedTopic) (err error) {
	m := t.mirror
	found, exists := cluster.Topics[t.name]
	switch {
	case found.Err != nil, !exists: // it is normal to delete the source's topic by now
		return found.Err
	case !isSource(cluster, t.name, m.GetOrigin()):
		t.add(c.classifyUncopied(),
			"it is not copied: the promoted topic is from another cluster, or from an earlier topic")
		return nil
	case len(m.GetCopiedEndOffsets()) == 0:
		t.add(kindLateRecords, "its source's ends are not checked, because the ends of the copy are unknown")
		return nil
	}
	t.bounds, err = c.retryBounds(ctx, m)
	if err != nil {
		return err
	}
	t.assessHiddenTransactions()
	var grown []string
	hasShrunk := false
	for i, b := range t.bounds {
		end := partition.Cursor{Number: int32(i), Offset: findLateEnd(m, m.GetCopiedEndOffsets(), i)}
		hasShrunk = hasShrunk || b.High < end.Offset
		if b.High > end.Offset {
			grown = append(grown, fmt.Sprintf("%s to %d", end, b.High-1))
		}
	}
	if hasShrunk {
		t.add(kindUnchecked, "its source has lost records that were copied")
	}
	if len(grown) > 0 {
		t.add(kindLateRecords, "its source has records that were not copied, at the offsets %s: stop its producers, "+
			"and run `malachi mirror append-late %s --from FILE`", joinSome(grown), t.name)
	}
	if i := slices.IndexFunc(t.bounds, func(b source.Bounds) bool { return b.HasStaged }); i >= 0 {
		t.add(kindLateRecords, "%s", explainVerdict(copier.InTransaction, place{t.name, int32(i)}, t.bounds[i]))
	}
	return c.assessGroups(ctx, t)
}

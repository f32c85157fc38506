package mirror

import (
	"context"
	"fmt"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/kafka/source"
)

// maxShownPartitions limits the partitions that one line names.
const maxShownPartitions = 32

func joinPartitions(items []string) string {
	if len(items) <= maxShownPartitions {
		return strings.Join(items, ", ")
	}
	return fmt.Sprintf("%s, and %d more: `malachi mirror promote TOPIC --from FILE` names all that lack records",
		strings.Join(items[:maxShownPartitions], ", "), len(items)-maxShownPartitions)
}

// formatEnds takes the ends by partition, and prints them as `consume --from` reads them.
func formatEnds(ends []int64) string {
	var cursors []string
	for number, end := range ends {
		cursors = append(cursors, partition.Cursor{Number: int32(number), Offset: end}.String())
	}
	return joinPartitions(cursors)
}

// addGrowth reports the records that the source of a promoted topic has beyond the copy.
func (c *clusters) addGrowth(ctx context.Context, cluster *source.Cluster, m *v1.Mirror, t *topicStatus) error {
	if err := cluster.Topics[t.Topic].Err; err != nil {
		return err
	}
	if !isSource(cluster, t.Topic, m.GetOrigin()) { // it is normal to delete the source's topic by now
		return nil
	}
	ends := m.GetCopiedEndOffsets()
	if len(ends) == 0 {
		t.Problems = append(t.Problems, "its source's ends are not checked, because the ends of the copy are unknown")
		return nil
	}
	var grown []string
	hasShrunk := false
	for i, b := range c.source.ReadBounds(ctx, cluster.Topics[t.Topic].Partitions) {
		if b.Err != nil {
			return b.Err
		}
		end := partition.Cursor{Number: int32(i)}
		if i < len(ends) { // otherwise the source has added the partition since
			end.Offset = ends[i]
		}
		if i < len(t.Partitions) {
			t.Partitions[i].SourceEnd = &b.High
		}
		hasShrunk = hasShrunk || b.High < end.Offset
		if b.High > end.Offset {
			grown = append(grown, fmt.Sprintf("%s to %d", end, b.High-1))
		}
	}
	if hasShrunk {
		t.Problems = append(t.Problems, "its source has lost records that were copied")
	}
	if len(grown) > 0 {
		t.Problems = append(t.Problems, "its source has records that were not copied: stop its producers, and "+
			"produce the records at these offsets here: "+joinPartitions(grown))
	}
	return nil
}

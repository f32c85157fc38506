package mirror

import (
	"context"
	"fmt"
	"strings"

	"github.com/malachilog/malachi/cmd/malachi/internal/session"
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
	ends, err := c.readCopiedEnds(ctx, t.Topic)
	if err != nil {
		return err
	}
	if len(ends) == 0 {
		t.Problems = append(t.Problems, "its source's ends are not checked, because the ends of the copy are unknown")
		return nil
	}
	var grown []string
	isUnknown := false
	for i, b := range c.source.ReadBounds(ctx, cluster.Topics[t.Topic].Partitions) {
		if b.Err != nil {
			return b.Err
		}
		end := partition.Cursor{Number: int32(i), Offset: ends[int32(i)]} // 0 in a partition that is new
		if i < len(t.Partitions) {
			t.Partitions[i].SourceEnd = &b.High
		}
		isUnknown = isUnknown || b.High < end.Offset
		if b.High > end.Offset {
			grown = append(grown, fmt.Sprintf("%s to %d", end, b.High-1))
		}
	}
	// After --source-lost, a range can include the jump. Only a promotion shows the real end.
	if isUnknown {
		t.Problems = append(t.Problems, "its offsets have jumped, or its source has lost records: to compare the "+
			"ends, run `malachi mirror promote "+t.Topic+" --from FILE`")
	}
	if len(grown) > 0 {
		t.Problems = append(t.Problems, "its source has records that were not copied: stop its producers, and "+
			"produce the records at these offsets here: "+joinPartitions(grown))
	}
	return nil
}

// readCopiedEnds returns where the copy of each partition of a promoted topic ends. The first range
// of a partition holds the copied records, and the promotion seals it. The result is empty until
// then, and for an elastic topic.
func (c *clusters) readCopiedEnds(ctx context.Context, topic string) (map[int32]int64, error) {
	described, err := session.Call(ctx, c.here, "describe topic", c.here.Admin().DescribeTopic,
		&v1.DescribeTopicRequest{Name: topic})
	if err != nil {
		return nil, err
	}
	first := map[int32]*v1.Range{}
	for _, r := range described.GetRanges() {
		known := first[r.GetKafkaPartition()]
		if r.KafkaPartition != nil && (known == nil || r.GetSeq() < known.GetSeq()) {
			first[r.GetKafkaPartition()] = r
		}
	}
	ends := map[int32]int64{}
	for number, r := range first {
		switch r.GetState() {
		case v1.Range_SEALING:
			return nil, nil
		case v1.Range_SEALED: // an active one is of a partition that was added after the promotion
			ends[number] = r.GetKafkaBaseOffset() + int64(r.GetSealedEnd())
		}
	}
	return ends, nil
}

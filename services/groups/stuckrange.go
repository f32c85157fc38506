package groups

import (
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

const (
	// A group is stuck on a range that has stuckShare of its lag, if the lag is stuckAge old.
	stuckShare = 0.8
	stuckAge   = time.Minute
)

// noteCrowded finds the range or partition that has most of the lag. A topic with one range has
// none, because its lag cannot be anywhere else.
func (l *lagReport) noteCrowded(t *metadata.Topic) {
	if len(t.Owners()) < 2 || l.total.Records == 0 {
		return
	}
	byPartition := map[int32]uint64{}
	for _, r := range t.Ranges() {
		records, partition := l.ranges[r.ID].Records, t.PartitionOf(r)
		if partition != nil { // a partition can consist of several ranges
			byPartition[*partition] += records
			records = byPartition[*partition]
		}
		if float64(records) >= stuckShare*float64(l.total.Records) {
			l.crowded = &v1.RangeNumber{Seq: r.ID.Seq, KafkaPartition: partition}
			return
		}
	}
}

// findStuck returns the range on which a group is stuck, or nil. A group without members is stopped
// instead.
func (l *lagReport) findStuck(age time.Duration, members int) *v1.RangeNumber {
	if members == 0 || age < stuckAge {
		return nil
	}
	return l.crowded
}

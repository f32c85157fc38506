package metadata

import (
	"testing"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

func TestAcceptedMisfitsCountAsMovedKeys(t *testing.T) {
	for _, c := range []struct {
		misfit partition.Partitioner
		level  storage.Level
		want   bool
	}{
		{partition.Murmur2, storage.LevelAcceptedMisfits, true},
		{partition.CRC32, storage.LevelAcceptedMisfits, false},
		{partition.Murmur2, storage.LevelAcceptedMisfits - 1, false},
	} {
		topic := &Topic{Partitions: partition.Topic{
			Count: 2, Epoch: 1, Partitioner: partition.Murmur2, Misfits: 1 << c.misfit,
		}}
		topic.setPartitioner(&UpdateTopic{Partitioner: new(partition.Murmur2), Choice: partition.Chosen}, c.level)
		if got := topic.Partitions; got.PartitionerChanged != c.want || got.Misfits != 0 {
			t.Errorf("%+v: got %+v", c, got)
		}
	}
}

package metadata

import (
	"github.com/malachilog/malachi/storage/group"
	"github.com/malachilog/malachi/storage/group/classic"
)

// The sizes in this file decide the outcomes of commands, so a change needs a new feature level.
const (
	// KafkaEntryBytes counts for a group's membership, and for each of its topics. It is high
	// enough that Kafka groups cannot use up rules.maxGroups, which they share with native groups.
	KafkaEntryBytes = 2 << 10
	// KafkaOffsetBytes counts for a committed offset, without its metadata.
	KafkaOffsetBytes = 32
)

const noKafkaRoom = "the Kafka groups of this metadata shard have reached their size limit: delete some"

func sizeOfMembers(r classic.Record) int {
	if r.Stamp == 0 {
		return 0
	}
	n := KafkaEntryBytes
	for i := range r.Members {
		n += r.Members[i].Size()
	}
	return n
}

func sizeOfOffsets(g *group.Group) int {
	if !g.IsKafka() {
		return 0
	}
	return KafkaEntryBytes + KafkaOffsetBytes*len(g.Offsets) + g.Offsets.CountMetadata()
}

// hasKafkaRoom reports whether the Kafka groups may grow by n bytes.
func (s *state) hasKafkaRoom(n int) bool {
	return n <= 0 || s.kafkaBytes+n <= rulesOf(max(s.level, group.LevelKafka)).maxKafkaBytes
}

// storeMembers reports whether it replaced an entry.
func (s *state) storeMembers(e kafkaEntry) bool {
	old, replaced := s.kafkaGroups.ReplaceOrInsert(e)
	s.kafkaBytes += sizeOfMembers(e.record) - sizeOfMembers(old.record)
	return replaced
}

// storeGroup reports whether it replaced an entry.
func (s *state) storeGroup(e groupEntry) bool {
	old, replaced := s.groups.ReplaceOrInsert(e)
	s.kafkaBytes += sizeOfOffsets(e.group) - sizeOfOffsets(old.group)
	return replaced
}

func (s *state) dropGroup(e groupEntry) {
	old, _ := s.groups.Delete(e)
	s.kafkaBytes -= sizeOfOffsets(old.group)
}

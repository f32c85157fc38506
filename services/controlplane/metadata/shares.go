package metadata

import (
	"github.com/malachilog/malachi/internal/core/fairshare"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/storage"
)

// The sizes in this file decide the outcomes of commands, so a change needs a new feature level.
const (
	// KafkaEntryBytes counts for a group's membership, and for each of its topics. It is high
	// enough that Kafka groups cannot use up rules.maxGroups, which they share with native groups.
	KafkaEntryBytes = 2 << 10
	// KafkaOffsetBytes counts for a committed offset, without its metadata.
	KafkaOffsetBytes = 32
)

// userQuota applies both to the number of a user's groups, and to the bytes of its Kafka groups.
const userQuota = fairshare.ThreeQuarters

const noShare = "the user's groups have reached its share of this metadata shard: delete some"

const noKafkaRoom = "the Kafka groups of this metadata shard have reached their size limit: delete some"

func sizeOfMembers(r membership.Record) int {
	if r.Stamp == 0 {
		return 0
	}
	n := KafkaEntryBytes
	if r.Table != nil {
		n += r.Table.Size()
	}
	for i := range r.Members {
		n += r.Members[i].Size()
	}
	return n
}

func sizeOfOffsets(g *group.Group) int {
	if !g.IsKafka() {
		return 0
	}
	offsets := len(g.Offsets) + len(g.Checkpoint)
	return KafkaEntryBytes + KafkaOffsetBytes*offsets + g.Offsets.CountMetadata() + g.Checkpoint.CountMetadata()
}

// Owner identifies the user that a group counts against: the last one that has made it grow. With
// the zero value, it counts only against the limits of the shard.
type Owner uint64

// OwnerOf returns the owner for a user's name, which can be "".
func OwnerOf(user string) Owner {
	if user == "" {
		return 0
	}
	return Owner(HashName(user) | 1)
}

// usage is what an entry takes of a shard, or all entries of an owner.
type usage struct {
	owner              Owner
	kafkaBytes, groups int
}

func (e kafkaEntry) measure() usage { return usage{e.owner, sizeOfMembers(e.record), 0} }

func (e groupEntry) measure() usage {
	if e.group == nil {
		return usage{}
	}
	return usage{e.owner, sizeOfOffsets(e.group), 1}
}

// checkRoom returns the owner of an entry that replaces old, and why the shard or that owner has no
// room for it, or "". The owner of next is the user that asks for the change.
func (s *state) checkRoom(old, next usage) (_ Owner, refusal string) {
	limits := rulesOf(max(s.level, storage.LevelKafkaGroups))
	moreBytes, moreGroups := next.kafkaBytes-old.kafkaBytes, next.groups-old.groups
	freeBytes, freeGroups := limits.maxKafkaBytes-s.kafkaBytes-moreBytes, limits.maxGroups-s.groups.Len()-moreGroups
	switch {
	case moreBytes > 0 && freeBytes < 0:
		return 0, noKafkaRoom
	case next.owner == 0, moreBytes <= 0 && moreGroups <= 0:
		return old.owner, ""
	}
	held, _ := s.usages.Get(next)
	if old.owner != next.owner {
		old = usage{}
	}
	if (moreBytes > 0 && !userQuota.Allows(held.kafkaBytes+next.kafkaBytes-old.kafkaBytes, freeBytes)) ||
		(moreGroups > 0 && !userQuota.Allows(held.groups+moreGroups, freeGroups)) {
		return 0, noShare // INV-O11
	}
	return next.owner, ""
}

// account updates the totals for an entry that has replaced another. Either may be zero.
func (s *state) account(old, next usage) {
	s.kafkaBytes += next.kafkaBytes - old.kafkaBytes
	if old == next {
		return
	}
	for _, change := range [...]usage{{old.owner, -old.kafkaBytes, -old.groups}, next} {
		if change.owner == 0 {
			continue
		}
		held, _ := s.usages.Get(change)
		sum := usage{change.owner, held.kafkaBytes + change.kafkaBytes, held.groups + change.groups}
		if sum.kafkaBytes == 0 && sum.groups == 0 {
			s.usages.Delete(sum)
		} else {
			s.usages.ReplaceOrInsert(sum)
		}
	}
}

// storeMembers reports whether it replaced an entry.
func (s *state) storeMembers(e kafkaEntry) bool {
	old, replaced := s.kafkaGroups.ReplaceOrInsert(e)
	s.account(old.measure(), e.measure())
	return replaced
}

// storeGroup reports whether it replaced an entry.
func (s *state) storeGroup(e groupEntry) bool {
	old, replaced := s.groups.ReplaceOrInsert(e)
	s.account(old.measure(), e.measure())
	return replaced
}

func (s *state) dropGroup(e groupEntry) {
	old, _ := s.groups.Delete(e)
	s.account(old.measure(), usage{})
}

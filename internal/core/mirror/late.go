package mirror

import (
	"fmt"
	"hash/fnv"
	"slices"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/storage"
)

// Late says which of the records that a partition's source has beyond the copy are in the promoted
// topic. It takes the place of the partition's report in ReportGroup.
//
// An append and a metadata write cannot be atomic. A batch's span is therefore claimed first, and
// confirmed after its append. A retry in between builds the same batch, even if the source has
// grown, and the primary recognizes it as a duplicate (INV-B32).
type Late struct {
	// The source's records before End are in the topic. Those from End to Claimed may be.
	End, Claimed int64
}

const latePrefix, claimInfix = "appended=", " claimed="

// FindLate returns the state of a partition from a topic's ReportGroup, which may be nil.
func FindLate(g *group.Group, partition int32, copiedEnd int64) Late {
	if g != nil && g.Copied {
		if l, ok := parseLate(g.Offsets.Find(partition)); ok {
			return l
		}
	}
	return Late{End: copiedEnd, Claimed: copiedEnd}
}

func parseLate(stored group.Offset) (_ Late, ok bool) {
	text, hasPrefix := strings.CutPrefix(stored.Metadata, latePrefix)
	text, claim, hasClaim := strings.Cut(text, claimInfix)
	end, err := strconv.ParseInt(text, 10, 64)
	l := Late{End: end, Claimed: stored.Next}
	if hasClaim && err == nil {
		l.Claimed, err = strconv.ParseInt(claim, 10, 64)
	}
	return l, hasPrefix && err == nil
}

// HoldsLate reports whether a group, which may be nil, has the Late of any partition.
func HoldsLate(name string, g *group.Group) bool {
	return name == ReportGroup && g != nil && g.Copied && slices.ContainsFunc(g.Offsets, func(o group.Offset) bool {
		_, ok := parseLate(o)
		return ok
	})
}

// ToOffset returns the stored form of l at a feature level.
//
// A conditional change compares only Next, and also succeeds if it finds its own. An open claim
// therefore has a digest there. Otherwise a delayed claim could replace a later one with the same
// end, and repeat the records in between.
func (l Late) ToOffset(partition int32, level storage.Level) group.Offset {
	stored := group.Offset{Partition: partition, Next: l.Claimed, Metadata: fmt.Sprint(latePrefix, l.End)}
	if l.Claimed > l.End && level >= storage.LevelLateClaims {
		stored.Metadata += fmt.Sprint(claimInfix, l.Claimed)
		digest := fnv.New64a()
		digest.Write([]byte(stored.Metadata))
		stored.Next = int64(digest.Sum64()>>2 | 1<<62) // above all offsets
	}
	return stored
}

// Claim returns the state to store before a batch with these source offsets is appended. Only the
// records before its Claimed may be appended. A batch must cover an open claim, whose records may
// all be stored already. Errors: storage.ErrConflict.
func (l Late) Claim(from, to int64) (Late, error) {
	if from != l.End {
		return l, fmt.Errorf("the next late record is at offset %d of the source, not at %d: %w", l.End, from,
			storage.ErrConflict)
	}
	if to < l.Claimed {
		return l, fmt.Errorf("an interrupted append may have stored the source's records before offset %d, so the "+
			"batch must reach that offset: %w", l.Claimed, storage.ErrConflict)
	}
	if l.Claimed > l.End {
		to = min(to, l.Claimed)
	}
	return Late{End: from, Claimed: to}, nil
}

// Confirm returns the state to store once the claimed records are appended.
func (l Late) Confirm() Late { return Late{End: l.Claimed, Claimed: l.Claimed} }

// LimitToCopy returns a source's commits as they apply to a promoted topic. From the copied end on,
// an offset means another record here, which the group has not processed (INV-B31).
func LimitToCopy(commits []group.Offset, copiedEnds []int64) group.Offsets {
	limited := slices.Clone(commits)
	for i, o := range limited {
		if o.Partition >= 0 && int(o.Partition) < len(copiedEnds) {
			limited[i].Next = min(o.Next, copiedEnds[o.Partition])
		}
	}
	return limited
}

// AdvisePartitions says how a promoted topic gets the partitions that its source has added.
func AdvisePartitions(topic string, count int) string {
	return fmt.Sprintf("add it, which moves keys as in the source, with "+
		"`malachi topic update %s --kafka-partitions %d --accept %s`", topic, count, consent.MovedKeys)
}

package group

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

// Limits of the metadata of one offset, and of all that a group has in a topic, in bytes.
const (
	MaxMetadata      = 4 << 10
	MaxTotalMetadata = 128 << 10
)

// ErrOtherKind means that Kafka and native consumers have used one group name in one topic.
var ErrOtherKind = fmt.Errorf("a group cannot have both Kafka and native consumers in one topic: "+
	"use another name, or delete the group: %w", storage.ErrInvalid)

// ErrOvertaken means that an offset has changed since the proposer of a commit read it.
var ErrOvertaken = errors.New("another commit has overtaken this one")

// ErrMoved means that a group's offsets are no longer copied from the source of a mirror.
var ErrMoved = fmt.Errorf("the group has committed in this cluster: "+
	"to copy its offsets again, delete them here: %w", storage.ErrConflict)

// Offset is what a Kafka consumer has committed for a partition. It can be outside the log.
type Offset struct {
	Partition int32
	Next      int64 // a negative one counts as no commit
	Metadata  string
}

// Offsets is sorted by partition, except in a Change.
type Offsets []Offset

// IsKafka reports whether g, which may be nil, has offsets instead of members and positions.
func (g *Group) IsKafka() bool { return g != nil && len(g.Offsets) > 0 }

// IsUnjoined reports whether g, which may be nil, has a position, but has never had a consumer. The
// first member gets an assignment, which raises the generation.
func (g *Group) IsUnjoined() bool { return g != nil && !g.IsKafka() && g.Generation == 0 }

func (all Offsets) search(number int32) (int, bool) {
	return slices.BinarySearchFunc(all, number, func(o Offset, n int32) int { return cmp.Compare(o.Partition, n) })
}

// Find returns the offset of a partition. Next is -1 if there is none.
func (all Offsets) Find(number int32) Offset {
	if i, ok := all.search(number); ok {
		return all[i]
	}
	return Offset{Partition: number, Next: -1}
}

// Has reports whether a partition has an entry.
func (all Offsets) Has(number int32) bool {
	_, ok := all.search(number)
	return ok
}

// With returns a copy in which others, in any order, replace the offsets of their partitions.
func (all Offsets) With(others Offsets) Offsets {
	all = slices.Clone(all)
	for _, o := range others {
		if i, ok := all.search(o.Partition); ok {
			all[i] = o
		} else {
			all = slices.Insert(all, i, o)
		}
	}
	return all
}

// CountMetadata returns the bytes of metadata.
func (all Offsets) CountMetadata() (n int) {
	for _, o := range all {
		n += len(o.Metadata)
	}
	return n
}

// Check returns storage.ErrInvalid or storage.ErrTooLarge unless a group can have these offsets.
func (all Offsets) Check() error {
	for i, o := range all {
		isPartitionValid := o.Partition >= 0 && o.Partition < partition.Max
		isAscending := i == 0 || all[i-1].Partition < o.Partition
		if !isPartitionValid || !isAscending || len(o.Metadata) > MaxMetadata {
			return fmt.Errorf("offset of partition %d: %w", o.Partition, storage.ErrInvalid)
		}
	}
	if n := all.CountMetadata(); n > MaxTotalMetadata {
		return fmt.Errorf("%d bytes of offset metadata, limit %d: %w", n, MaxTotalMetadata, storage.ErrTooLarge)
	}
	return nil
}

// storeOffsets applies a change that has offsets.
func storeOffsets(g *Group, c *Change) (*Group, error) {
	switch {
	case c.Kind != Store && c.Kind != Restore:
		return nil, fmt.Errorf("offsets in a change of kind %d: %w", c.Kind, storage.ErrInvalid)
	case g == nil || c.Kind == Restore:
		g = &Group{}
	case c.Copies && !g.Copied:
		// The group has committed in this cluster, and a mirror's offsets must not overwrite that.
		return nil, ErrMoved
	case !g.IsKafka():
		return nil, ErrOtherKind
	}
	next := g.Offsets.With(c.Offsets)
	// The proposer read the offsets in c.Replaced before it checked the committer's generation. A
	// commit of a later generation can only follow that check, so it shows up here as a changed
	// offset, and must not be overwritten (INV-W7). A change that is applied twice finds its own
	// offsets, and succeeds again.
	for _, expected := range c.Replaced {
		number := expected.Partition
		if current := g.Offsets.Find(number).Next; current != expected.Next && current != next.Find(number).Next {
			return nil, ErrOvertaken
		}
	}
	if err := next.Check(); err != nil {
		return nil, err
	}
	stored := &Group{Version: g.Version + 1, Committed: c.Time, Offsets: next, Copied: c.Copies}
	if c.Copies {
		stored.Checkpoint = g.Checkpoint.LimitTo(next)
	}
	return stored, nil
}

// ToProto returns the stored form.
func (all Offsets) ToProto() (out []*intrav1.KafkaOffset) {
	for _, o := range all {
		out = append(out, &intrav1.KafkaOffset{Partition: o.Partition, Offset: o.Next, Metadata: []byte(o.Metadata)})
	}
	return out
}

// OffsetsFromProto is the inverse of Offsets.ToProto.
func OffsetsFromProto(stored []*intrav1.KafkaOffset) (all Offsets) {
	for _, p := range stored {
		all = append(all, Offset{p.GetPartition(), p.GetOffset(), string(p.GetMetadata())})
	}
	return all
}

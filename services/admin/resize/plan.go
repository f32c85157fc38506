package resize

import (
	"fmt"
	"math/bits"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// Round lists replacements that can run concurrently, as the fields of metadata.ReplaceRanges.
type Round struct {
	Steps      [][]storage.RangeID
	Partitions *uint32
}

// Goal returns the next round for a topic, which is empty once the goal is reached. It returns
// storage.ErrInvalid or storage.ErrConflict if that is impossible.
type Goal func(*metadata.Topic) (Round, error)

// ToRanges is the goal of n equally wide ranges, where n is a power of two.
func ToRanges(n int) Goal {
	return func(t *metadata.Topic) (Round, error) {
		if t.IsPinned() {
			return Round{}, fmt.Errorf("topic %s is partitioned: use --kafka-partitions to add partitions, "+
				"or set it to 0 to make the topic elastic: %w", t.Name, storage.ErrInvalid)
		}
		return Round{Steps: planResizeStep(t.Owners(), uint8(bits.TrailingZeros(uint(n))))}, nil
	}
}

// ToPartitions is the goal of n partitions, or of an elastic topic for 0. A conversion passes
// through a single range, so that every later record follows all earlier ones of its key.
func ToPartitions(n int) Goal {
	return func(t *metadata.Topic) (Round, error) {
		only := [][]storage.RangeID{{t.Owners()[0].ID}}
		switch count := t.Partitions.Count; {
		case n == 0 && t.IsPinned() && len(t.Owners()) > 1:
			return Round{planResizeStep(t.Owners(), 0), new(uint32(0))}, nil
		case n == 0 && t.IsPinned():
			return Round{only, new(uint32(0))}, nil
		case n == count:
			return Round{}, nil
		case n < count:
			return Round{}, fmt.Errorf("topic %s has %d Kafka partitions, which cannot be reduced: "+
				"set 0 first, which invalidates all Kafka offsets: %w", t.Name, count, storage.ErrInvalid)
		case count > 0:
			split := t.RangeAt(partition.PositionOf(partition.NextToSplit(count)))
			return Round{[][]storage.RangeID{{split.ID}}, new(uint32(count + 1))}, nil
		case len(t.Owners()) > 1:
			return Round{Steps: planResizeStep(t.Owners(), 0)}, nil
		}
		return Round{only, new(uint32(1))}, nil
	}
}

// planResizeStep returns the pairs to merge, or if there are none, the ranges to split. Merging
// first keeps the range count at or below the larger of its old and new values.
func planResizeStep(owners []*metadata.Range, depth uint8) (steps [][]storage.RangeID) {
	for i, r := range owners {
		if i > 0 && r.Slice.Depth > depth {
			if _, halves := owners[i-1].Slice.MergeWith(r.Slice); halves {
				steps = append(steps, []storage.RangeID{owners[i-1].ID, r.ID})
			}
		}
	}
	if len(steps) > 0 {
		return steps
	}
	for _, r := range owners {
		if r.Slice.Depth < depth {
			steps = append(steps, []storage.RangeID{r.ID})
		}
	}
	return steps
}

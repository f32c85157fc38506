package partition_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

func TestXXHashChoosesThePartitionWhoseSliceHoldsTheKey(t *testing.T) {
	for _, count := range []int{1, 2, 3, 5, 6, 8, 25, 2047, partition.Max} {
		for i := range 500 {
			key := fmt.Append(nil, i)
			n := partition.Topic{Count: count}.HomeOf(key)
			if int(n) >= count || !partition.SliceOf(n, count).Holds(storage.PositionOfKey(key)) {
				t.Fatalf("key %s goes to partition %d of %d", key, n, count)
			}
		}
	}
}

func TestPartitionerNames(t *testing.T) {
	for _, name := range partition.PartitionerNames() {
		if p, err := partition.ParsePartitioner(name); err != nil || p.String() != name {
			t.Errorf("%s is parsed as %s: %v", name, p, err)
		}
	}
	if _, err := partition.ParsePartitioner("java"); err == nil {
		t.Error("an unknown name is accepted")
	}
}

// TestTombstoneReachesEveryValueAndNoOtherPartition tries all states of three other partitions.
func TestTombstoneReachesEveryValueAndNoOtherPartition(t *testing.T) {
	inv.Covers(t, "INV-F5")
	kinds := []*partition.Trace{nil, {}, {Tombstone: true}}
	for state := range 2 * 3 * 3 * 3 {
		h := partition.Holders{Others: map[int32]partition.Trace{}}
		for n, rest := int32(1), state/2; n <= 3; n, rest = n+1, rest/3 {
			if kind := kinds[rest%3]; kind != nil {
				h.Others[n] = *kind
			}
		}
		h.NotAtHome = state%2 == 1 && len(h.Moved()) > 0
		home, others := h.PlanTombstone()
		if home == h.NotAtHome || (!home && len(others) == 0) {
			t.Fatalf("%+v: the home gets a tombstone: %t, and the others are %v", h, home, others)
		}
		for n := range int32(4) {
			trace, held := h.Others[n]
			if gets := slices.Contains(others, n); (gets && !held) || (!gets && held && !trace.Tombstone) {
				t.Fatalf("%+v: the tombstone goes to %v", h, others)
			}
		}
		for _, n := range others {
			h.Others[n] = partition.Trace{Tombstone: true}
		}
		_, again := h.PlanTombstone()
		if slices.ContainsFunc(again, func(n int32) bool { return !slices.Contains(others, n) }) {
			t.Fatalf("%+v: a retry goes to %v, after %v", h, again, others)
		}
	}
}

package admin

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestBlockedRangesAreUnknownWithoutLeaderResponse(t *testing.T) {
	vnodes := []uint32{0, 1, 2, 3, 4, 5}
	led := map[uint32]bool{0: true, 1: true, 2: true, 3: true, 5: true}
	before := map[uint32]storage.BrokerID{0: 1, 1: 2, 2: 1, 4: 1, 5: 3}
	after := map[uint32]storage.BrokerID{0: 1, 1: 2, 2: 2, 3: 1, 4: 1, 5: 3}
	answered := map[storage.BrokerID]bool{1: true, 2: true}
	// Shard 2 changed leaders, 3 had no leader, 4 has no quorum, and the leader of 5 does not
	// respond.
	if got := listUnreportedShards(vnodes, led, before, after, answered); !slices.Equal(got, []int32{2, 3, 4, 5}) {
		t.Errorf("unanswered: %v", got)
	}
}

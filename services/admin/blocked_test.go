package admin

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
)

func TestBlockedRangesAreUnknownWithoutLeaderResponse(t *testing.T) {
	vnodes := []uint32{0, 1, 2, 3, 4, 5}
	led := map[uint32]*metadata.View{0: {}, 1: {}, 2: {}, 3: {}, 5: {}}
	before := map[uint32]storage.BrokerID{0: 1, 1: 2, 2: 1, 4: 1, 5: 3}
	after := map[uint32]storage.BrokerID{0: 1, 1: 2, 2: 2, 3: 1, 4: 1, 5: 3}
	answered := blockedReports{1: {}, 2: {}}
	// Shard 2 changed leaders, 3 had no leader, 4 has no quorum, and the leader of 5 does not
	// respond.
	if got := listUnreportedShards(vnodes, led, before, after, answered); !slices.Equal(got, []int32{2, 3, 4, 5}) {
		t.Errorf("unanswered: %v", got)
	}
}

func TestOnlyCoordinatorAndPrimaryReportBlockedRange(t *testing.T) {
	const coordinator, primary, hung = fakecluster.BrokerA, fakecluster.BrokerB, fakecluster.BrokerC
	c := fakecluster.New(t, coordinator, primary, hung)
	id := c.AddOpen(c.AddTopic("t"), 2, primary, coordinator, hung).ID.Range
	fresh := map[uint32]*metadata.View{0: c.View()}
	leaders := map[uint32]storage.BrokerID{0: coordinator}
	for _, from := range []storage.BrokerID{coordinator, primary, hung} {
		if got := isOutdatedReport(from, id, fresh, leaders); got != (from == hung) {
			t.Errorf("report of broker %s: outdated %v", from, got)
		}
	}
	if isOutdatedReport(hung, id, nil, leaders) {
		t.Error("a report was dropped without fresh metadata")
	}
}

package recovery

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// replayingNode has published the root state, but maybe not the shards that follow from it.
type replayingNode struct {
	Node
	vnodes []uint32
}

func (replayingNode) CachedState() *root.State { return &root.State{Cluster: storage.ClusterID{1}} }
func (n replayingNode) Vnodes() []uint32       { return n.vnodes }

// A recovery that continued as soon as the root state is published would start no shard.
func TestRecoverWaitsForGroups(t *testing.T) {
	for _, vnodes := range [][]uint32{nil, {0}} {
		s := &survivor{node: replayingNode{vnodes: vnodes}}
		if got := s.isRootReplayed(); got != (vnodes != nil) {
			t.Errorf("with shards %v: ready = %v", vnodes, got)
		}
	}
}

func TestShardsAreNotRecoveredPastARootBelowTheFloor(t *testing.T) {
	inv.Covers(t, "INV-M18")
	for _, c := range []struct {
		level                storage.Level
		keepsRoot, isRefused bool
	}{
		{storage.FloorLevel - 1, true, true},
		{storage.FloorLevel - 1, false, false},
		{storage.FloorLevel, true, false},
	} {
		if err := checkReachesFloor(c.level, c.keepsRoot); errors.Is(err, storage.ErrConflict) != c.isRefused {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}

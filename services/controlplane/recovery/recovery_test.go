package recovery

import (
	"testing"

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

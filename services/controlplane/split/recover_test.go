package split

import (
	"math"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// The survivor's source has dropped the arc, and its target never received it.
func TestRecoveryGivesAMissedArcToItsVnode(t *testing.T) {
	inv.Covers(t, "INV-M3", "INV-Z5")
	moved, kept := metadata.Arc{Last: 99}, metadata.Arc{First: 100, Last: math.MaxUint64}
	st := &root.State{Cluster: storage.ClusterID{1}, Ring: root.Ring{Version: 2, Vnodes: []root.Vnode{
		{ID: 0, Arcs: []metadata.Arc{kept}, Confirmed: true},
		{ID: 1, Arcs: []metadata.Arc{moved}, Confirmed: true, Split: &root.Split{Arc: moved, Finished: true}},
	}}}
	empty := metadata.New(storage.CurrentLevel).View()
	views := []*metadata.View{empty.WithArc(st.Cluster, 0, 2, kept), empty}
	out := Recover(st, []uint32{0, 1}, func(vnode uint32) *metadata.View { return views[vnode] })
	if !slices.Equal(out.Refilled, []uint32{1}) || len(out.Missing) > 0 {
		t.Fatalf("refilled %v, missing %v", out.Refilled, out.Missing)
	}
	target, err := out.Vnodes[1].Rebuild(storage.CurrentLevel).Finish()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := metadata.NewCatalog(out.Vnodes[0], target); err != nil {
		t.Errorf("the vnodes do not cover the ring: %v", err)
	}
}

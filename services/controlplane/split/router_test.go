package split

import (
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

func TestRepeatedLookupByUIDSkipsOtherVnodes(t *testing.T) {
	const vnodes, width = 16, 1 << 60
	var ring root.Ring
	var views []*metadata.View
	for v := range uint64(vnodes) {
		arcs := []metadata.Arc{{First: v * width, Last: v*width + (width - 1)}}
		m := metadata.New(storage.CurrentLevel)
		for _, cmd := range []metadata.Command{
			&metadata.InitVnode{Cluster: storage.ClusterID{1}, Vnode: uint32(v), RingVersion: 1, Arcs: arcs},
			&metadata.CreateTopic{Name: "events", UID: storage.TopicUID{1}, Nonce: metadata.Nonce{1}, InitialRanges: 1, Time: 1},
		} {
			entry, err := metadata.Encode(cmd)
			if err == nil {
				_, err = m.Apply(entry) // only the owner of the name accepts the topic
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		ring.Vnodes, views = append(ring.Vnodes, root.Vnode{ID: uint32(v), Arcs: arcs}), append(views, m.View())
	}
	loads := 0
	r := NewRouter(ring, func(v uint32) func() *metadata.View {
		return func() *metadata.View { loads++; return views[v] }
	})
	r.CachedByUID(storage.TopicUID{1})
	first := loads
	if found, _, _ := r.CachedByUID(storage.TopicUID{1}); found == nil || first <= 2 || loads-first != 2 {
		t.Errorf("found %v, with %d loads of a view and then %d", found != nil, first, loads-first)
	}
	if found, _, _ := r.CachedByUID(storage.TopicUID{2}); found != nil { // it has the same hint
		t.Errorf("an unknown UID finds %s", found.Name)
	}
}

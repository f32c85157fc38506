package metadata

import (
	"errors"
	"math"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func TestCatalogCoversTheRing(t *testing.T) {
	inv.Covers(t, "INV-C15")
	view := func(first, last uint64, commands ...Command) *View {
		m := New(storage.CurrentLevel)
		init := &InitVnode{Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []Arc{{First: first, Last: last}}}
		for _, c := range append([]Command{init}, commands...) {
			b, err := Encode(c)
			if err != nil {
				t.Fatal(err)
			}
			if r, err := m.Apply(b); err != nil || r.Outcome != OutcomeOK {
				t.Fatalf("%T: got %+v, %v; want OutcomeOK", c, r, err)
			}
		}
		return m.View()
	}
	for i, views := range [][]*View{
		nil, {view(0, 9)}, {view(1, math.MaxUint64)}, {view(0, 9), view(11, math.MaxUint64)},
	} {
		if _, err := NewCatalog(views...); !errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("case %d: %v", i, err)
		}
	}
	create := func(uid byte) Command {
		return &CreateTopic{Nonce: Nonce{1}, UID: storage.TopicUID{uid}, Name: "t", InitialRanges: 1, Time: 1}
	}
	all, err := NewCatalog(view(10, math.MaxUint64, create(1)), view(0, 9),
		view(HashName("t"), HashName("t"), create(2)))
	if err != nil {
		t.Fatal(err)
	}
	for _, topics := range [][]*Topic{slices.Collect(all.Topics()), all.List("", "", 10, nil)} {
		if len(topics) != 1 || topics[0].UID != (storage.TopicUID{2}) {
			t.Errorf("the vnode with the higher id must win: %v", topics)
		}
	}
}

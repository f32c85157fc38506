package metadata

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// The clusters that can hold the objects of a restored topic. ownCluster is that of initCommand.
var ownCluster, otherCluster = storage.ClusterID{9}, storage.ClusterID{4}

// importAdopting imports "orders" with one object of topic 2 in a cluster.
func importAdopting(from storage.ClusterID) []Command {
	begin, seg := importTopic(10), importedSegment(1, 0, 30)
	begin.Topic.RestoreTime, begin.Topic.Adopts = 960, true
	seg.Object.Origin.Cluster = from
	return []Command{
		&AdoptLevel{Level: storage.LevelAdoptionJob},
		begin,
		importSegments(0, seg),
		finishImport(10, false),
	}
}

func copyImported() []Command {
	return []Command{raise(1, 0), mark(importedSegment(1, 0, 30), 1)}
}

func endAdoption() *EndAdoption { return &EndAdoption{Name: "orders", UID: uid(1)} }

func deleteWithDrain() *DeleteTopic {
	return &DeleteTopic{Name: "orders", Nonce: nonce(20), Time: 970, Grace: 50, Drain: true}
}

func goldenAdoptionCommands() []Command {
	return slices.Concat([]Command{initCommand(everything), endAdoption()}, importAdopting(otherCluster),
		[]Command{endAdoption()}, copyImported(), []Command{endAdoption(), endAdoption()})
}

func goldenSourcesCommands() []Command {
	return slices.Concat([]Command{initCommand(everything)}, importAdopting(ownCluster),
		[]Command{deleteWithDrain(), endOrders(), &ForgetTopic{Name: "orders", UID: uid(1)}})
}

func mustAll(t *testing.T, m *Machine, commands ...Command) *Machine {
	t.Helper()
	for _, c := range commands {
		must(t, m, c)
	}
	return reload(t, m.View())
}

func TestAdoptionEndsOnlyOnceTheTopicOwnsItsObjects(t *testing.T) {
	inv.Covers(t, "INV-A4")
	m := mustAll(t, newMachine(t), importAdopting(otherCluster)...)
	refused(t, m, endAdoption(), OutcomeConflict)
	if m = mustAll(t, m, copyImported()...); !topicOf(t, m, 1).Adopts {
		t.Fatal("the mark is gone before the manifest is known to be written")
	}
	if m = mustAll(t, m, endAdoption(), endAdoption()); topicOf(t, m, 1).Adopts {
		t.Error("the topic is still marked")
	}
}

func TestDrainRecordsThatTheTopicStillBorrows(t *testing.T) {
	for name, c := range map[string]struct {
		from                storage.ClusterID
		during              []Command
		adopts, isUnadopted bool
	}{
		"copied":      {otherCluster, copyImported(), true, false},
		"not copied":  {otherCluster, nil, true, true},
		"own objects": {ownCluster, nil, false, false},
	} {
		m := mustAll(t, newMachine(t), append(importAdopting(c.from), deleteWithDrain())...)
		if got := topicOf(t, m, 1).Adopts; got != c.adopts {
			t.Errorf("%s: the draining topic adopts: %t, want %t", name, got, c.adopts)
		}
		ended := topicOf(t, mustAll(t, m, append(c.during, endOrders())...), 1)
		if ended.Adopts || ended.Drain.Unadopted != c.isUnadopted {
			t.Errorf("%s: got the drain %+v and the mark %t, want it unadopted: %t",
				name, ended.Drain, ended.Adopts, c.isUnadopted)
		}
	}
}

func TestDeletedTopicKeepsItsSourcesForItsGracePeriod(t *testing.T) {
	inv.Covers(t, "INV-B7")
	m := New(storage.CurrentLevel)
	for i, c := range goldenSourcesCommands() {
		must(t, m, c)
		m = reload(t, m.View())
		catalog := &Catalog{views: []*View{m.View()}}
		want := LaterDeletion{}
		if i > len(importAdopting(ownCluster)) {
			want = LaterDeletion{UID: uid(1), Name: "orders", End: 1020}
		}
		if got := FindLaterDeletions(catalog.ListDeletions(), 0).Find(uid(2)); got != want {
			t.Errorf("after %T, the source is kept for %+v, want %+v", c, got, want)
		}
	}
}

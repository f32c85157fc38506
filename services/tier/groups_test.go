package tier

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/frontier"
	"github.com/malachilog/malachi/storage/group"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// reset puts a consumer group of a topic with one range at an offset.
func (w *world) reset(t *metadata.Topic, name string, o storage.Offset) {
	w.t.Helper()
	at := []frontier.Position{{Range: t.Ranges()[0].ID, Offset: o}}
	r := w.must(&metadata.ChangeGroups{
		Changes: []metadata.GroupChange{
			{
				TopicName: t.Name, Topic: t.UID, Group: name,
				Change: group.Change{Kind: group.Reset, Start: at, Time: 77},
			},
		},
	})
	if r.Groups[0].Outcome != metadata.OutcomeOK {
		w.t.Fatalf("%+v", r)
	}
}

// groups are the records of a topic's consumer groups in the bucket, and what the newest says.
func (w *world) groups(t *metadata.Topic) (objects int, newest *manifest.Groups) {
	w.t.Helper()
	seen, err := manifest.Versions(w.t.Context(), w.store, manifest.Ref{Cluster: w.cluster, Topic: t.UID, Groups: true})
	if err != nil {
		w.t.Fatal(err)
	}
	if len(seen) > 0 {
		if newest, _, err = manifest.NewestGroups(w.t.Context(), w.store, w.cluster, t.UID); err != nil {
			w.t.Fatal(err)
		}
	}
	return len(seen), newest
}

// Backups follow commits and deletions with few PUTs, across leader changes. An idle group causes
// no requests.
func TestConsumerGroupsAreBackedUp(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		topic, quiet := w.topic("orders", 1), w.topic("quiet", 1)
		w.seal(topic, 0, 100, brokerA)
		w.startAll()
		w.reset(topic, "idle", 1)
		for o := range storage.Offset(60) {
			w.reset(topic, "readers", o)
			pass(time.Second)
		}
		at := func(i int, o storage.Offset) bool {
			_, g := w.groups(topic)
			return g != nil && len(g.Groups) > i && g.Groups[i].Frontier.Positions[0].Offset == o
		}
		w.await("the bucket says where the groups are", func() bool { return at(0, 1) && at(1, 59) })
		n, g := w.groups(topic)
		if n > 2 || g.Version < 2 || g.Version > 4 || g.Groups[1].Committed != 77 {
			t.Errorf("%d records after a minute, the newest is %+v", n, g)
		}
		puts := w.store.Calls(memstore.Put)
		pass(time.Minute)
		if more := w.store.Calls(memstore.Put) - puts; more > 0 {
			t.Errorf("%d puts for groups that stand still", more)
		}
		w.do(func() { w.leader = brokerB })
		w.reset(topic, "readers", 100)
		w.await("the next leader resumes", func() bool { return at(1, 100) })
		w.must(&metadata.ChangeGroups{
			Changes: []metadata.GroupChange{
				{TopicName: "orders", Topic: topic.UID, Group: "idle", Change: group.Change{Kind: group.Delete}},
			},
		})
		w.await("a group is forgotten", func() bool { return at(0, 100) })
		w.must(&metadata.ChangeGroups{
			Changes: []metadata.GroupChange{
				{TopicName: "orders", Topic: topic.UID, Group: "readers", Change: group.Change{Kind: group.Delete}},
			},
		})
		w.await("the last group is forgotten", func() bool { _, g := w.groups(topic); return len(g.Groups) == 0 })
		if n, _ := w.groups(quiet); n != 0 {
			t.Errorf("%d records of no groups", n)
		}
		w.must(&metadata.DeleteTopic{Name: "orders", Nonce: w.nonce(), Time: storage.Time(time.Now().UnixNano())})
		w.await("they go with their topic", func() bool { n, _ := w.groups(topic); return n == 0 })
	})
}

// Positions are also restored under a new topic name. A corrupt backup does not block the topic.
func TestRestoreRecoversConsumerGroups(t *testing.T) {
	inv.Covers(t, "INV-G10")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		end := w.seal(topic, 0, 5, brokerA).End.Next()
		w.startAll()
		w.reset(topic, "behind", 2)
		w.reset(topic, "beyond", end+9)
		if err := w.brokers[brokerC].service.Flush(t.Context(), "orders", nil); err != nil { // who does not lead
			t.Fatal(err)
		}
		w.killAll()

		n := newWorld(t)
		defer n.killAll()
		n.cluster, n.others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.store}
		n.startAll()
		s := n.brokers[brokerB].service
		plans, err := s.Restore.Plans(t.Context(), "mem:/old", cluster, restore.Options{})
		if err != nil || len(plans) != 1 || len(plans[0].Plan.Groups) != 2 {
			t.Fatalf("%+v, %v", plans, err)
		}
		for _, as := range []string{"", "copy"} {
			r, err := s.Restore.Topic(t.Context(), "mem:/old", cluster, topic.UID, restore.Options{As: as})
			if err != nil || r.Note != "" || len(r.Plan.Groups) != 2 {
				t.Fatalf("%+v, %v", r, err)
			}
			uid, v := r.Plan.State.UID, n.view()
			old := storage.RangeID{Topic: uid}
			for name, o := range map[string]storage.Offset{"behind": 2, "beyond": end + 1} {
				// Where the consumer gets one gap.
				g := v.Group(metadata.GroupID{Topic: uid, Name: name})
				if g == nil || len(g.Positions) != 1 || g.Positions[0].Range != old || g.Positions[0].Offset != o ||
					g.Committed != 77 {
					t.Errorf("group %s of %s stands at %+v", name, r.Name, g)
				}
			}
		}
		page, err := w.store.List(t.Context(), manifest.GroupsPrefix(cluster), "", 0)
		if err != nil {
			t.Fatal(err)
		}
		for _, o := range page.Objects {
			w.store.Damage(o.Key, 50)
		}
		r, err := s.Restore.Topic(t.Context(), "mem:/old", cluster, topic.UID, restore.Options{As: "without"})
		if err != nil || r.Note == "" || len(r.Plan.Groups) != 0 {
			t.Errorf("%+v, %v", r, err)
		}
		if _, err := w.store.Head(t.Context(), page.Objects[0].Key); err != nil && !objectstore.Unknown(err) {
			t.Error("a restore has deleted from its source")
		}
	})
}

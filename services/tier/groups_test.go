package tier_test

import (
	"errors"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// reset puts a consumer group of a topic with one range at an offset.
func reset(w *World, t *metadata.Topic, name string, o storage.Offset) {
	w.T.Helper()
	at := []frontier.Position{{Range: t.Ranges()[0].ID, Offset: o}}
	r := w.MustApply(&metadata.ChangeGroups{
		Changes: []metadata.GroupChange{
			{
				TopicName: t.Name, Topic: t.UID, Group: name,
				Change: group.Change{Kind: group.Reset, Start: at, Time: 77},
			},
		},
	})
	if r.Groups[0].Outcome != metadata.OutcomeOK {
		w.T.Fatalf("got %+v, want OutcomeOK", r)
	}
}

// groups are the records of a topic's consumer groups in the bucket, and what the newest says.
func groups(w *World, t *metadata.Topic) (objects int, newest *manifest.Groups) {
	w.T.Helper()
	seen, err := manifest.Versions(w.T.Context(), w.Store, manifest.Ref{Cluster: w.Cluster, Topic: t.UID, Groups: true})
	if err != nil {
		w.T.Fatal(err)
	}
	if len(seen) > 0 {
		if newest, _, err = manifest.NewestGroups(w.T.Context(), w.Store, w.Cluster, t.UID); err != nil {
			w.T.Fatal(err)
		}
	}
	return len(seen), newest
}

// Backups follow commits and deletions with few PUTs, across leader changes. An idle group causes
// no requests.
func TestConsumerGroupsAreBackedUp(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic, quiet := w.CreateTopic("orders", 1), w.CreateTopic("quiet", 1)
		w.Seal(topic, 0, 100, BrokerA)
		w.StartAll()
		reset(w, topic, "idle", 1)
		for o := range storage.Offset(60) {
			reset(w, topic, "readers", o)
			Pass(time.Second)
		}
		at := func(i int, o storage.Offset) bool {
			_, g := groups(w, topic)
			return g != nil && len(g.Groups) > i && g.Groups[i].Frontier.Positions[0].Offset == o
		}
		w.Await("the bucket says where the groups are", func() bool { return at(0, 1) && at(1, 59) })
		n, g := groups(w, topic)
		if n > 2 || g.Version < 2 || g.Version > 4 || g.Groups[1].Committed != 77 {
			t.Errorf("%d records after a minute, the newest is %+v", n, g)
		}
		puts := w.Store.Calls(memstore.Put)
		Pass(time.Minute)
		if more := w.Store.Calls(memstore.Put) - puts; more > 0 {
			t.Errorf("%d puts for groups that stand still", more)
		}
		w.Do(func() { w.Coordinator = BrokerB })
		reset(w, topic, "readers", 100)
		w.Await("the next leader resumes", func() bool { return at(1, 100) })
		w.MustApply(&metadata.ChangeGroups{
			Changes: []metadata.GroupChange{
				{TopicName: "orders", Topic: topic.UID, Group: "idle", Change: group.Change{Kind: group.Delete}},
			},
		})
		w.Await("a group is forgotten", func() bool { return at(0, 100) })
		w.MustApply(&metadata.ChangeGroups{
			Changes: []metadata.GroupChange{
				{TopicName: "orders", Topic: topic.UID, Group: "readers", Change: group.Change{Kind: group.Delete}},
			},
		})
		w.Await("the last group is forgotten", func() bool { _, g := groups(w, topic); return len(g.Groups) == 0 })
		if n, _ := groups(w, quiet); n != 0 {
			t.Errorf("%d records of no groups", n)
		}
		w.MustApply(
			&metadata.DeleteTopic{Name: "orders", Nonce: w.NextNonce(), Time: storage.Time(time.Now().UnixNano())},
		)
		w.Await("they go with their topic", func() bool { n, _ := groups(w, topic); return n == 0 })
	})
}

// None of these waits for a full scan, although no group commits.
func TestGroupBackupFollowsOtherChanges(t *testing.T) {
	expire := func(w *World, t *metadata.Topic) {
		for at := range storage.Time(2) { // the first only marks the group
			w.MustApply(&metadata.ExpireGroups{TopicName: t.Name, Topic: t.UID, Time: 1 + at, MaxIdle: 1})
		}
	}
	for name, c := range map[string]struct {
		before       func(*World)
		then         func(*World, *metadata.Topic)
		had, becomes int
	}{
		"expiry": {func(*World) {}, expire, 1, 0},
		"new policy": {
			func(w *World) { w.Policy.Tiering = false },
			func(w *World, _ *metadata.Topic) { w.Do(func() { w.Policy.Tiering = true }) }, 0, 1,
		},
		"new coordinator": {
			func(w *World) { w.Coordinator = BrokerC },
			func(w *World, _ *metadata.Topic) { w.Do(func() { w.Coordinator = BrokerB }) }, 0, 1,
		},
	} {
		t.Run(name, func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				c.before(w)
				topic := w.CreateTopic("orders", 1)
				reset(w, topic, "readers", 0)
				w.Brokers[BrokerA].Start()
				w.Brokers[BrokerB].Start()
				count := func() int {
					if _, g := groups(w, topic); g != nil {
						return len(g.Groups)
					}
					return 0
				}
				Pass(3 * time.Minute)
				if count() != c.had {
					t.Fatalf("the backup has %d groups before the change", count())
				}
				c.then(w, topic)
				Pass(10 * time.Second)
				if count() != c.becomes {
					t.Errorf("the backup has %d groups after the change", count())
				}
			})
		})
	}
}

// Positions are also restored under a new topic name. A corrupt backup does not block the topic.
func TestRestoreRecoversConsumerGroups(t *testing.T) {
	inv.Covers(t, "INV-G10")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		end := w.Seal(topic, 0, 5, BrokerA).End.Next()
		w.StartAll()
		reset(w, topic, "behind", 2)
		reset(w, topic, "beyond", end+9)
		if err := w.Brokers[BrokerC].Service.Flush(t.Context(), "orders", nil); err != nil { // who does not lead
			t.Fatal(err)
		}
		w.KillAll()

		n := NewWorld(t)
		defer n.KillAll()
		n.Cluster, n.Others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.Store}
		n.StartAll()
		s := n.Brokers[BrokerB].Service
		plans, err := s.Restore.Plans(t.Context(), "mem:/old", ClusterID, restore.Options{})
		if err != nil || len(plans) != 1 || len(plans[0].Plan.Groups) != 2 {
			t.Fatalf("got %+v, %v; want 1 plan and 2 groups", plans, err)
		}
		for _, as := range []string{"", "copy"} {
			r, err := s.Restore.Topic(t.Context(), "mem:/old", ClusterID, topic.UID, restore.Options{As: as})
			if err != nil || r.Note != "" || len(r.Plan.Groups) != 2 {
				t.Fatalf("got %+v, %v; want no Note and 2 groups", r, err)
			}
			uid, v := r.Plan.State.UID, n.View()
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
		page, err := w.Store.List(t.Context(), manifest.GroupsPrefix(ClusterID), "", 0)
		if err != nil {
			t.Fatal(err)
		}
		for _, o := range page.Objects {
			w.Store.Damage(o.Key, 50)
		}
		r, err := s.Restore.Topic(t.Context(), "mem:/old", ClusterID, topic.UID, restore.Options{As: "without"})
		if err != nil || r.Note == "" || len(r.Plan.Groups) != 0 {
			t.Errorf("got %+v, %v; want Note set and no groups", r, err)
		}
		if _, err := w.Store.Head(t.Context(), page.Objects[0].Key); err != nil && !objectstore.Unknown(err) {
			t.Error("a restore has deleted from its source")
		}
	})
}

// A backup can be delayed until the drain of its topic has ended, and another topic has the name.
func TestReusedNameLeavesTheDeletedTopicsGroupBackup(t *testing.T) {
	inv.Covers(t, "INV-B9")
	Bubble(t, func(t *testing.T, w *World) {
		old, _ := w.FlushedTopic(t)
		reset(w, old, "readers", 1)
		s := w.Brokers[BrokerA].Service
		must(t, s.Flush(t.Context(), old.Name, nil))
		now := storage.Time(time.Now().UnixNano())
		w.MustApply(&metadata.DeleteTopic{Name: old.Name, Nonce: w.NextNonce(), Time: now})
		requireBackupStays := func() {
			t.Helper()
			to := s.Topics.Location(s.Topics.Bucket)
			if err := s.Manifests.WriteDrainingGroups(t.Context(), to, old); !errors.Is(err, storage.ErrTopicNotFound) {
				t.Errorf("the delayed backup got %v, want %v", err, storage.ErrTopicNotFound)
			}
			if _, g := groups(w, old); len(g.Groups) != 1 || g.Groups[0].Name != "readers" {
				t.Errorf("the backup has %+v, want only the group readers", g.Groups)
			}
		}
		successor := w.CreateTopic(old.Name, 1)
		requireBackupStays()
		reset(w, successor, "newcomers", 0)
		requireBackupStays()
	})
}

package tier_test

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// batches reads everything that a topic's closed segments hold from their objects.
func batches(b *Broker, t *metadata.Topic) (out []byte) {
	b.T.Helper()
	for _, r := range t.Ranges() {
		for _, seg := range r.Sealed {
			if !seg.HasData() {
				continue
			}
			for at := seg.Base; seg.End.Holds(at); {
				got, err := b.Service.Buckets.Read(b.T.Context(), seg, at, seg.End, 1<<20, nil)
				if err != nil {
					b.T.Fatalf("segment %s at %d: %v", seg.ID, at, err)
				}
				for _, e := range got {
					out, at = append(out, e.Data...), e.Header.End().Next()
				}
			}
		}
	}
	return out
}

// writes counts the requests that change a bucket.
func writes(s *memstore.Store) int {
	return s.Calls(memstore.Put) + s.Calls(memstore.Delete) + s.Calls(memstore.Start)
}

// An empty cluster restores without writing to the source. A restore under another name is
// independent of the source.
func TestRestoreFromTheBucketAlone(t *testing.T) {
	inv.Covers(t, "INV-T8", "INV-T14")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 2)
		for i := range 6 {
			w.Seal(topic, i%2, 1+i, BrokerA)
		}
		deleted := w.CreateTopic("gone", 1)
		w.Seal(deleted, 0, 1, BrokerA)
		w.StartAll()
		for _, name := range []string{"orders", "gone"} {
			if err := w.Brokers[BrokerA].Service.Flush(t.Context(), name, nil); err != nil {
				t.Fatal(err)
			}
		}
		was := batches(w.Brokers[BrokerA], w.Topic(topic.UID))
		w.MustApply(&metadata.DeleteTopic{Name: "gone", Nonce: w.NextNonce(), Time: 9})
		if err := w.Brokers[BrokerA].Service.Manifests.WriteTombstone(t.Context(), w.Topic(deleted.UID)); err != nil {
			t.Fatal(err)
		}
		week := tiering.Max(7 * 24 * time.Hour)
		w.Do(func() {
			five := 5
			w.Root.Policies[0].Settings = root.Settings{RetentionMaxAge: &week, ReplicationFactor: &five}
			w.Root.Policies = append(w.Root.Policies, root.NamedPolicy{
				Name: "week", Settings: root.Settings{RetentionMaxAge: &week},
			},
				root.NamedPolicy{Name: "wide", Settings: root.Settings{ReplicationFactor: &five}})
			w.Root.PolicyVersion++
		})
		Pass(time.Minute)
		w.KillAll()

		n := NewWorld(t)
		defer n.KillAll()
		n.Cluster = storage.ClusterID{8}
		n.Others = map[string]*memstore.Store{"mem:/old": w.Store}
		n.StartAll()
		s, before := n.Brokers[BrokerB].Service, writes(w.Store)
		from, err := s.Restore.Source(t.Context(), "mem:/old", storage.ClusterID{})
		if err != nil || from != ClusterID {
			t.Fatal(from, err)
		}
		n.Do(func() {
			one := 1 // as a new cluster of one broker has it
			n.Refused, n.Root.Policies[0].Settings = "wide", root.Settings{ReplicationFactor: &one}
		})
		did, err := s.Restore.Policies(t.Context(), "mem:/old", from)
		if p, ok := n.CachedState().NamedPolicy("week"); err != nil || len(did.Created) != 2 || len(did.Kept) != 0 ||
			len(did.Failed) != 1 || !ok || *p.Settings.RetentionMaxAge != week {
			t.Errorf("policies %+v, %+v, %v", did, p, err)
		}
		if p, _ := n.CachedState().NamedPolicy(root.DefaultPolicy); (p.Settings.ReplicationFactor != nil &&
			*p.Settings.ReplicationFactor != 1) || p.Settings.RetentionMaxAge == nil {
			t.Errorf("default came back as %+v", p.Settings)
		}
		if did, err = s.Restore.Policies(t.Context(), "mem:/old", from); err != nil || len(did.Kept) != 2 {
			t.Errorf("what is here now does not stay: %+v, %v", did, err)
		}
		plans, err := s.Restore.Plans(t.Context(), "mem:/old", from, restore.Options{})
		if err != nil || len(plans) != 2 {
			t.Fatal(plans, err)
		}
		for _, p := range plans {
			if (p.Plan == nil) != (p.Name == "gone") {
				t.Errorf("got %+v, want a plan for every topic except gone", p)
			}
			if _, err := s.Restore.Topic(t.Context(), "mem:/old", from, p.UID,
				manualAdoption); (err == nil) != (p.Plan != nil) {
				t.Errorf("%s: got %v, want success: %t", p.Name, err, p.Plan != nil)
			}
		}
		back := n.Topic(topic.UID)
		if back == nil || !bytes.Equal(batches(n.Brokers[BrokerC], back), was) {
			t.Fatal("other bytes came back")
		}
		if writes(w.Store) != before {
			t.Error("the source was written to")
		}
		if _, err := s.Restore.Topic(t.Context(), "mem:/old", from, topic.UID, restore.Options{}); !errors.Is(err,
			storage.ErrConflict) && !errors.Is(err, storage.ErrTopicExists) {
			t.Errorf("restored twice: %v", err)
		}
		copied, err := s.Restore.Topic(t.Context(), "mem:/old", from, topic.UID, restore.Options{As: "orders2"})
		if err != nil {
			t.Fatal(err)
		}
		if err := s.Restore.Adopt(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		page, err := w.Store.List(t.Context(), "", "", 0)
		if err != nil {
			t.Fatal(err)
		}
		for _, o := range page.Objects { // delete the source
			if err := errors.Join(w.Store.Delete(t.Context(), []string{o.Key})...); err != nil {
				t.Fatal(err)
			}
		}
		for _, uid := range []storage.TopicUID{topic.UID, copied.Plan.State.UID} {
			if got := batches(n.Brokers[BrokerA], n.Topic(uid)); !bytes.Equal(got, was) {
				t.Errorf("%s: %d bytes came back, %d were there", uid, len(got), len(was))
			}
		}
		s.Audit.Scrub(t.Context())
		if s.Status().Missing != 0 {
			t.Error("an object is missing")
		}
		key := tiering.Name{
			Segment: n.Topic(copied.Plan.State.UID).Ranges()[0].Sealed[0].ID, Attempt: 1,
		}.Key(n.Cluster)
		if _, err := n.Store.Head(t.Context(), key); err != nil && !errors.Is(err, objectstore.ErrNotFound) {
			t.Error(err)
		}
	})
}

// A corrupt manifest falls back to the previous one, and a corrupt object does not block the
// others. Both are reported.
func TestRestoreOfADamagedBucket(t *testing.T) {
	inv.Covers(t, "INV-T14")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		bad := w.Seal(topic, 0, 2, BrokerA)
		good := w.Seal(topic, 0, 3, BrokerA)
		w.StartAll()
		if err := w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		w.MustApply(&metadata.UpdateTopic{
			Name: "orders", UID: topic.UID, Nonce: w.NextNonce(), ExpectVersion: w.Topic(topic.UID).MetaVersion,
			Labels: &map[string]string{"a": "b"},
		})
		version, err := w.Brokers[BrokerA].Service.Manifests.WriteTopic(t.Context(), "orders", topic.UID)
		if err != nil {
			t.Fatal(err)
		}
		w.KillAll()
		w.Store.Damage(manifest.Ref{Cluster: ClusterID, Topic: topic.UID, Version: version}.Key(), 30)
		w.Store.Damage(tiering.Name{Segment: bad.ID, Attempt: 1}.Key(ClusterID), 400)

		n := NewWorld(t)
		defer n.KillAll()
		n.Cluster, n.Others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.Store}
		n.StartAll()
		s := n.Brokers[BrokerB].Service
		r, err := s.Restore.Topic(t.Context(), "mem:/old", ClusterID, topic.UID, manualAdoption)
		if err != nil || r.Note == "" || r.Plan.Segments != 2 {
			t.Fatalf("got %+v, %v; want Note set and Segments 2", r, err)
		}
		if err := s.Restore.Adopt(t.Context(), "orders", nil); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("the failed object copy was not reported: %v", err)
		}
		back := n.Topic(topic.UID)
		if back.Segment(bad.ID).Object.Origin == nil || back.Segment(good.ID).Object.Origin != nil {
			t.Errorf("got %+v, %+v; want only the intact object adopted",
				back.Segment(bad.ID).Object, back.Segment(good.ID).Object)
		}
		// A second restore must preserve where the first one ended the range.
		m := manifests.FromTopic(n.Cluster, back)
		if !m.Ranges[0].Restored || m.Ranges[1].Restored {
			t.Errorf("got %+v, want only the first range restored", m.Ranges)
		}
	})
}

// This covers objects found by listing as well as those in a manifest.
func TestRestoreToleratesCorruptFooters(t *testing.T) {
	inv.Covers(t, "INV-R3")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		if err := w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		w.Do(func() { w.Coordinator = 0 })
		synctest.Wait()              // for a scan that began as the leader
		w.Seal(topic, 0, 3, BrokerA) // and no manifest names it
		w.Await("all in the bucket", w.Tiered)
		was := batches(w.Brokers[BrokerA], w.Topic(topic.UID))
		w.KillAll()
		if m, err := manifest.Newest(t.Context(), w.Store, ClusterID, topic.UID); err != nil ||
			len(m.Ranges[0].Segments) != 1 || !w.Tiered() {
			t.Fatalf("got %+v, %v; want 1 segment and Tiered", m, err)
		}
		for _, seg := range w.Topic(topic.UID).Ranges()[0].Sealed {
			w.Store.Damage(tiering.Name{Segment: seg.ID, Base: seg.Base, Attempt: 1}.Key(ClusterID),
				int64(seg.Object.Bytes)-30)
		}

		n := NewWorld(t)
		defer n.KillAll()
		n.Cluster, n.Others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.Store}
		n.StartAll()
		s := n.Brokers[BrokerB].Service
		r, err := s.Restore.Topic(t.Context(), "mem:/old", ClusterID, topic.UID, manualAdoption)
		if err != nil || r.Plan.Segments != 2 || len(r.Plan.Holes) != 0 {
			t.Fatalf("got %+v, %v; want Segments 2 and no holes", r.Plan, err)
		}
		if got := batches(n.Brokers[BrokerA], n.Topic(topic.UID)); !bytes.Equal(got, was) {
			t.Errorf("%d bytes came back, %d were there", len(got), len(was))
		}
		if err := s.Restore.Adopt(t.Context(), "orders", nil); err != nil {
			t.Error(err)
		}
	})
}

// Long-expired data gets a full retention period, also on a second restore.
func TestRestoreRestartsRetention(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-T5")
	Bubble(t, func(t *testing.T, w *World) {
		hour := tiering.Max(time.Hour)
		w.Policy.RetentionAge = hour
		w.Root.Policies[0].Settings.RetentionMaxAge = &hour
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		if err := w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		Pass(time.Minute)
		was := batches(w.Brokers[BrokerA], w.Topic(topic.UID))
		w.KillAll()
		from, source := w, ClusterID
		for i := range 2 {
			Pass(30 * 24 * time.Hour)
			n := NewWorld(t)
			n.Cluster, n.Policy.RetentionAge, n.Others = storage.ClusterID{8 + byte(i)}, hour,
				map[string]*memstore.Store{"mem:/old": from.Store}
			n.Clock = "it is wrong"
			defer n.KillAll()
			n.StartAll()
			s := n.Brokers[BrokerA].Service
			plans, err := s.Restore.Plans(t.Context(), "mem:/old", source, restore.Options{})
			if err != nil || len(plans) != 1 || plans[0].Kept != "for 1h0m0s after the restore" {
				t.Fatalf("got %+v, %v; want 1 plan and Kept for 1h0m0s after the restore", plans, err)
			}
			if _, err := s.Restore.Topic(t.Context(), "mem:/old", source, topic.UID, restore.Options{}); !errors.Is(err,
				storage.ErrUnavailable) {
				t.Errorf("retention begins by a wrong clock: %v", err)
			}
			n.Do(func() { n.Clock = "" })
			if _, err := s.Restore.Policies(t.Context(), "mem:/old", source); err != nil {
				t.Fatal(err)
			}
			if _, err := s.Restore.Topic(t.Context(), "mem:/old", source, topic.UID, manualAdoption); err != nil {
				t.Fatal(err)
			}
			if err := s.Restore.Adopt(t.Context(), "orders", nil); err != nil {
				t.Fatal(err)
			}
			Pass(50 * time.Minute)
			if n.Topic(topic.UID).Ranges()[0].Start != 0 ||
				!bytes.Equal(batches(n.Brokers[BrokerB], n.Topic(topic.UID)), was) {
				t.Fatalf("restore %d: records are gone within their retention", i+1)
			}
			if i == 1 {
				back := n.Topic(topic.UID) // the clock was a year ahead, undetected
				n.MustApply(&metadata.CorrectTimes{
					TopicName: back.Name, Topic: back.UID, Until: back.RestoreTime,
					By: storage.Time(365 * 24 * time.Hour), ExpectVersion: back.MetaVersion,
				})
				Pass(2 * time.Hour)
				if n.Topic(topic.UID).Ranges()[0].Start == 0 {
					t.Error("they are never removed")
				}
			}
			n.KillAll()
			from, source = n, n.Cluster
		}
	})
}

// A topic with objects in an unreachable bucket waits or is partly restored, without blocking other
// topics.
func TestRestoreWithoutAnotherBucket(t *testing.T) {
	inv.Covers(t, "INV-T14")
	Bubble(t, func(t *testing.T, w *World) {
		const url = "s3://away/x"
		away := memstore.New(memstore.Config{})
		w.Others = map[string]*memstore.Store{url: away}
		w.Policy.Bucket = url
		moved, whole := w.CreateTopic("moved", 1), w.CreateTopic("whole", 1)
		for range 20 {
			w.Seal(moved, 0, 2, BrokerA)
		}
		w.StartAll()
		w.Await("all in the first bucket", w.Tiered)
		w.Do(func() { w.Policy.Bucket = "" })
		w.Seal(moved, 0, 2, BrokerA)
		w.Seal(whole, 0, 2, BrokerA)
		for _, name := range []string{"moved", "whole"} {
			if err := w.Brokers[BrokerA].Service.Flush(t.Context(), name, nil); err != nil {
				t.Fatal(err)
			}
		}
		w.KillAll()

		n := NewWorld(t)
		defer n.KillAll()
		n.Cluster, n.Others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.Store, url: away}
		n.StartAll()
		away.Inject(memstore.Fault{Kind: memstore.HangBefore})
		s, before := n.Brokers[BrokerB].Service, away.Calls(memstore.Head)
		plans, err := s.Restore.Plans(t.Context(), "mem:/old", ClusterID, restore.Options{})
		if err != nil || len(plans) != 2 {
			t.Fatalf("got %+v, %v; want 2 plans", plans, err)
		}
		for _, p := range plans {
			if (p.Plan == nil) != (p.Name == "moved") || (p.Plan == nil) != strings.Contains(p.Why, url) {
				t.Errorf("got %+v, want a plan for every topic except moved, whose reason names %s", p, url)
			}
		}
		if _, err := s.Restore.Topic(t.Context(), "mem:/old", ClusterID, moved.UID, restore.Options{}); !errors.Is(err,
			storage.ErrUnavailable) {
			t.Errorf("restored at once: %v", err)
		}
		if one, err := s.Restore.Plans(
			t.Context(),
			"mem:/old",
			ClusterID,
			restore.Options{Topic: "whole"},
		); err != nil ||
			len(one) != 1 ||
			one[0].Plan == nil {
			t.Errorf("got %+v, %v; want 1 result and Plan set", one, err)
		}
		r, err := s.Restore.Topic(t.Context(), "mem:/old", ClusterID, moved.UID,
			restore.Options{WithoutUnreachable: true})
		if err != nil || r.Plan.Segments != 1 || len(r.Plan.Holes) != 20 ||
			!strings.Contains(r.Plan.Holes[0].Why, url) {
			t.Fatalf("got %+v, %v; want Segments 1, 20 holes and the text %q", r.Plan, err, url)
		}
		if n := away.Calls(memstore.Head) - before; n == 0 || n > 5 {
			t.Errorf("a bucket that does not answer was asked %d times", n)
		}
		var after storage.TopicUID
		for i, want := range plans {
			page, err := s.Restore.Plans(t.Context(), "mem:/old", ClusterID, restore.Options{After: after, Limit: 1})
			if err != nil || len(page) != 1 || page[0].UID != want.UID {
				t.Fatalf("page %d: %+v, %v", i, page, err)
			}
			after = want.UID
		}
	})
}

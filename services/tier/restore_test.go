package tier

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
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// batches reads everything that a topic's closed segments hold from their objects.
func (b *broker) batches(t *metadata.Topic) (out []byte) {
	b.t.Helper()
	for _, r := range t.Ranges() {
		for _, seg := range r.Closed {
			if !seg.HasData() {
				continue
			}
			for at := seg.Base; seg.End.Holds(at); {
				got, err := b.service.Buckets.Read(b.t.Context(), seg, at, seg.End, 1<<20, nil)
				if err != nil {
					b.t.Fatalf("segment %s at %d: %v", seg.ID, at, err)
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
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 2)
		for i := range 6 {
			w.seal(topic, i%2, 1+i, brokerA)
		}
		deleted := w.topic("gone", 1)
		w.seal(deleted, 0, 1, brokerA)
		w.startAll()
		for _, name := range []string{"orders", "gone"} {
			if err := w.brokers[brokerA].service.Flush(t.Context(), name, nil); err != nil {
				t.Fatal(err)
			}
		}
		was := w.brokers[brokerA].batches(w.record(topic.UID))
		w.must(&metadata.DeleteTopic{Name: "gone", Nonce: w.nonce(), Time: 9})
		if err := w.brokers[brokerA].service.Manifests.WriteTombstone(t.Context(), w.record(deleted.UID)); err != nil {
			t.Fatal(err)
		}
		week := tiering.Max(7 * 24 * time.Hour)
		w.do(func() {
			five := 5
			w.root.Policies[0].Settings = root.Settings{RetentionMaxAge: &week, ReplicationFactor: &five}
			w.root.Policies = append(w.root.Policies, root.NamedPolicy{
				Name: "week", Settings: root.Settings{RetentionMaxAge: &week},
			},
				root.NamedPolicy{Name: "wide", Settings: root.Settings{ReplicationFactor: &five}})
			w.root.PolicyVersion++
		})
		pass(time.Minute)
		w.killAll()

		n := newWorld(t)
		defer n.killAll()
		n.cluster = storage.ClusterID{8}
		n.others = map[string]*memstore.Store{"mem:/old": w.store}
		n.startAll()
		s, before := n.brokers[brokerB].service, writes(w.store)
		from, err := s.Restore.Source(t.Context(), "mem:/old", storage.ClusterID{})
		if err != nil || from != cluster {
			t.Fatal(from, err)
		}
		n.do(func() {
			one := 1 // as a new cluster of one broker has it
			n.refused, n.root.Policies[0].Settings = "wide", root.Settings{ReplicationFactor: &one}
		})
		did, err := s.Restore.Policies(t.Context(), "mem:/old", from)
		if p, ok := n.CachedState().NamedPolicy("week"); err != nil || len(did.Created) != 2 || len(did.Kept) != 0 ||
			len(did.Failed) != 1 || !ok || *p.Settings.RetentionMaxAge != week {
			t.Errorf("policies %+v, %+v, %v", did, p, err)
		}
		if p, _ := n.CachedState().NamedPolicy(root.DefaultPolicy); p.Settings.ReplicationFactor != nil &&
			*p.Settings.ReplicationFactor != 1 || p.Settings.RetentionMaxAge == nil {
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
				t.Errorf("%+v", p)
			}
			if _, err := s.Restore.Topic(t.Context(), "mem:/old", from, p.UID,
				restore.Options{}); (err == nil) != (p.Plan != nil) {
				t.Errorf("%s: %v", p.Name, err)
			}
		}
		back := n.record(topic.UID)
		if back == nil || !bytes.Equal(n.brokers[brokerC].batches(back), was) {
			t.Fatal("other bytes came back")
		}
		if writes(w.store) != before {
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
		page, err := w.store.List(t.Context(), "", "", 0)
		if err != nil {
			t.Fatal(err)
		}
		for _, o := range page.Objects { // delete the source
			if err := errors.Join(w.store.Delete(t.Context(), []string{o.Key})...); err != nil {
				t.Fatal(err)
			}
		}
		for _, uid := range []storage.TopicUID{topic.UID, copied.Plan.State.UID} {
			if got := n.brokers[brokerA].batches(n.record(uid)); !bytes.Equal(got, was) {
				t.Errorf("%s: %d bytes came back, %d were there", uid, len(got), len(was))
			}
		}
		if s.Audit.Scrub(t.Context()); s.Status().Missing != 0 {
			t.Error("an object is missing")
		}
		key := tiering.Name{
			Segment: n.record(copied.Plan.State.UID).Ranges()[0].Closed[0].ID, Attempt: 1,
		}.Key(n.cluster)
		if _, err := n.store.Head(t.Context(), key); err != nil && !errors.Is(err, objectstore.ErrNotFound) {
			t.Error(err)
		}
	})
}

// A corrupt manifest falls back to the previous one, and a corrupt object does not block the
// others. Both are reported.
func TestRestoreOfADamagedBucket(t *testing.T) {
	inv.Covers(t, "INV-T14")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		bad := w.seal(topic, 0, 2, brokerA)
		good := w.seal(topic, 0, 3, brokerA)
		w.startAll()
		if err := w.brokers[brokerA].service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		w.must(&metadata.UpdateTopic{
			Name: "orders", UID: topic.UID, Nonce: w.nonce(), ExpectVersion: w.record(topic.UID).MetaVersion,
			Labels: &map[string]string{"a": "b"},
		})
		version, err := w.brokers[brokerA].service.Manifests.WriteTopic(t.Context(), "orders", topic.UID)
		if err != nil {
			t.Fatal(err)
		}
		w.killAll()
		w.store.Damage(manifest.Ref{Cluster: cluster, Topic: topic.UID, Version: version}.Key(), 30)
		w.store.Damage(tiering.Name{Segment: bad.ID, Attempt: 1}.Key(cluster), 400)

		n := newWorld(t)
		defer n.killAll()
		n.cluster, n.others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.store}
		n.startAll()
		s := n.brokers[brokerB].service
		r, err := s.Restore.Topic(t.Context(), "mem:/old", cluster, topic.UID, restore.Options{})
		if err != nil || r.Note == "" || r.Plan.Segments != 2 {
			t.Fatalf("%+v, %v", r, err)
		}
		if err := s.Restore.Adopt(t.Context(), "orders", nil); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("the failed object copy was not reported: %v", err)
		}
		back := n.record(topic.UID)
		if back.Segment(bad.ID).Object.Origin == nil || back.Segment(good.ID).Object.Origin != nil {
			t.Errorf("%+v, %+v", back.Segment(bad.ID).Object, back.Segment(good.ID).Object)
		}
		// A second restore must preserve where the first one ended the range.
		m := manifests.FromTopic(n.cluster, back)
		if !m.Ranges[0].Restored || m.Ranges[1].Restored {
			t.Errorf("%+v", m.Ranges)
		}
	})
}

// This covers objects found by listing as well as those in a manifest.
func TestRestoreToleratesCorruptFooters(t *testing.T) {
	inv.Covers(t, "INV-R3")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.startAll()
		if err := w.brokers[brokerA].service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		w.do(func() { w.leader = 0 })
		synctest.Wait()              // for a scan that began as the leader
		w.seal(topic, 0, 3, brokerA) // and no manifest names it
		w.await("all in the bucket", w.tiered)
		was := w.brokers[brokerA].batches(w.record(topic.UID))
		w.killAll()
		if m, err := manifest.Newest(t.Context(), w.store, cluster, topic.UID); err != nil ||
			len(m.Ranges[0].Segments) != 1 || !w.tiered() {
			t.Fatalf("%+v, %v", m, err)
		}
		for _, seg := range w.record(topic.UID).Ranges()[0].Closed {
			w.store.Damage(tiering.Name{Segment: seg.ID, Base: seg.Base, Attempt: 1}.Key(cluster),
				int64(seg.Object.Bytes)-30)
		}

		n := newWorld(t)
		defer n.killAll()
		n.cluster, n.others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.store}
		n.startAll()
		s := n.brokers[brokerB].service
		r, err := s.Restore.Topic(t.Context(), "mem:/old", cluster, topic.UID, restore.Options{})
		if err != nil || r.Plan.Segments != 2 || len(r.Plan.Holes) != 0 {
			t.Fatalf("%+v, %v", r.Plan, err)
		}
		if got := n.brokers[brokerA].batches(n.record(topic.UID)); !bytes.Equal(got, was) {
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
	bubble(t, func(t *testing.T, w *world) {
		hour := tiering.Max(time.Hour)
		w.policy.RetentionAge = hour
		w.root.Policies[0].Settings.RetentionMaxAge = &hour
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.startAll()
		if err := w.brokers[brokerA].service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		pass(time.Minute)
		was := w.brokers[brokerA].batches(w.record(topic.UID))
		w.killAll()
		from, source := w, cluster
		for i := range 2 {
			pass(30 * 24 * time.Hour)
			n := newWorld(t)
			n.cluster, n.policy.RetentionAge, n.others = storage.ClusterID{8 + byte(i)}, hour,
				map[string]*memstore.Store{"mem:/old": from.store}
			n.clock = "it is wrong"
			defer n.killAll()
			n.startAll()
			s := n.brokers[brokerA].service
			plans, err := s.Restore.Plans(t.Context(), "mem:/old", source, restore.Options{})
			if err != nil || len(plans) != 1 || plans[0].Kept != "for 1h0m0s after the restore" {
				t.Fatalf("%+v, %v", plans, err)
			}
			if _, err := s.Restore.Topic(t.Context(), "mem:/old", source, topic.UID, restore.Options{}); !errors.Is(err,
				storage.ErrUnavailable) {
				t.Errorf("retention begins by a wrong clock: %v", err)
			}
			n.do(func() { n.clock = "" })
			if _, err := s.Restore.Policies(t.Context(), "mem:/old", source); err != nil {
				t.Fatal(err)
			}
			if _, err := s.Restore.Topic(t.Context(), "mem:/old", source, topic.UID, restore.Options{}); err != nil {
				t.Fatal(err)
			}
			if err := s.Restore.Adopt(t.Context(), "orders", nil); err != nil {
				t.Fatal(err)
			}
			pass(50 * time.Minute)
			if n.record(topic.UID).Ranges()[0].Start != 0 ||
				!bytes.Equal(n.brokers[brokerB].batches(n.record(topic.UID)), was) {
				t.Fatalf("restore %d: records are gone within their retention", i+1)
			}
			if i == 1 {
				back := n.record(topic.UID) // the clock was a year ahead, undetected
				n.must(&metadata.CorrectTimes{
					TopicName: back.Name, Topic: back.UID, Until: back.RestoreTime,
					By: storage.Time(365 * 24 * time.Hour), ExpectVersion: back.MetaVersion,
				})
				pass(2 * time.Hour)
				if n.record(topic.UID).Ranges()[0].Start == 0 {
					t.Error("they are never removed")
				}
			}
			n.killAll()
			from, source = n, n.cluster
		}
	})
}

// A topic with objects in an unreachable bucket waits or is partly restored, without blocking other
// topics.
func TestRestoreWithoutAnotherBucket(t *testing.T) {
	inv.Covers(t, "INV-T14")
	bubble(t, func(t *testing.T, w *world) {
		const url = "s3://away/x"
		away := memstore.New(memstore.Config{})
		w.others = map[string]*memstore.Store{url: away}
		w.policy.Bucket = url
		moved, whole := w.topic("moved", 1), w.topic("whole", 1)
		for range 20 {
			w.seal(moved, 0, 2, brokerA)
		}
		w.startAll()
		w.await("all in the first bucket", w.tiered)
		w.do(func() { w.policy.Bucket = "" })
		w.seal(moved, 0, 2, brokerA)
		w.seal(whole, 0, 2, brokerA)
		for _, name := range []string{"moved", "whole"} {
			if err := w.brokers[brokerA].service.Flush(t.Context(), name, nil); err != nil {
				t.Fatal(err)
			}
		}
		w.killAll()

		n := newWorld(t)
		defer n.killAll()
		n.cluster, n.others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.store, url: away}
		n.startAll()
		away.Inject(memstore.Fault{Kind: memstore.HangBefore})
		s, before := n.brokers[brokerB].service, away.Calls(memstore.Head)
		plans, err := s.Restore.Plans(t.Context(), "mem:/old", cluster, restore.Options{})
		if err != nil || len(plans) != 2 {
			t.Fatalf("%+v, %v", plans, err)
		}
		for _, p := range plans {
			if (p.Plan == nil) != (p.Name == "moved") || (p.Plan == nil) != strings.Contains(p.Why, url) {
				t.Errorf("%+v", p)
			}
		}
		if _, err := s.Restore.Topic(t.Context(), "mem:/old", cluster, moved.UID, restore.Options{}); !errors.Is(err,
			storage.ErrUnavailable) {
			t.Errorf("restored at once: %v", err)
		}
		if one, err := s.Restore.Plans(t.Context(), "mem:/old", cluster, restore.Options{Topic: "whole"}); err != nil ||
			len(one) != 1 || one[0].Plan == nil {
			t.Errorf("%+v, %v", one, err)
		}
		r, err := s.Restore.Topic(t.Context(), "mem:/old", cluster, moved.UID,
			restore.Options{WithoutUnreachable: true})
		if err != nil || r.Plan.Segments != 1 || len(r.Plan.Holes) != 20 ||
			!strings.Contains(r.Plan.Holes[0].Why, url) {
			t.Fatalf("%+v, %v", r.Plan, err)
		}
		if n := away.Calls(memstore.Head) - before; n == 0 || n > 5 {
			t.Errorf("a bucket that does not answer was asked %d times", n)
		}
		var after storage.TopicUID
		for i, want := range plans {
			page, err := s.Restore.Plans(t.Context(), "mem:/old", cluster, restore.Options{After: after, Limit: 1})
			if err != nil || len(page) != 1 || page[0].UID != want.UID {
				t.Fatalf("page %d: %+v, %v", i, page, err)
			}
			after = want.UID
		}
	})
}

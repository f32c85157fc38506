package tier

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// Commits within the open segment cost nothing, except the first, which decides whether a restore
// reports a loss. The seal makes the exact position matter.
func TestGroupInOpenSegmentIsBackedUpTwicePerSegment(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		at := w.seal(topic, 0, 5, brokerA).End.Next()
		w.reset(topic, "readers", at)
		w.startAll()
		expect := func(when string, version uint64, o storage.Offset) {
			t.Helper()
			pass(time.Minute)
			if _, g := w.groups(topic); g.Version != version || g.Groups[0].Frontier.Positions[0].Offset != o {
				t.Fatalf("%s: want backup %d at offset %d, have %+v", when, version, o, g)
			}
		}
		expect("at the sealed end", 1, at)
		for n := range storage.Offset(10) {
			w.reset(topic, "readers", at+1+n)
			expect("in the open segment", 2, at+1)
		}
		w.seal(topic, 0, 20, brokerA)
		expect("after the seal", 3, at+10)
		w.reset(topic, "readers", at+11)
		expect("in a sealed segment", 4, at+11)
	})
}

func TestSealedSegmentCostsOneManifest(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.startAll()
		pass(3 * time.Minute)
		for range 10 {
			puts := w.store.Calls(memstore.Put)
			w.seal(topic, 0, 2, brokerA)
			pass(2*time.Minute + 7*time.Second) // each seal meets another phase of the scans
			if n := w.store.Calls(memstore.Put) - puts; n != 2 {
				t.Fatalf("%d PUTs for a segment and its manifest", n)
			}
			if got, want := newest(t, w.store, topic.UID).MetaVersion, w.record(topic.UID).MetaVersion; got != want {
				t.Fatalf("the manifest has version %d, the topic %d", got, want)
			}
		}
	})
}

// requests counts the reads of a store.
func requests(s *memstore.Store) int {
	return s.Calls(memstore.Get) + s.Calls(memstore.Head) + s.Calls(memstore.List)
}

// withSource returns a new cluster that can restore from w's bucket as mem:/old.
func (w *world) withSource() *world {
	n := newWorld(w.t)
	n.cluster, n.others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.store}
	return n
}

func TestRestorePlanRequests(t *testing.T) {
	const (
		count    = 20
		perTopic = 3              // manifest, objects, groups
		fixed    = 1 + 1 + 16 + 1 // topics; versions, probes and manifest of the policies
	)
	bubble(t, func(t *testing.T, w *world) {
		for i := range count {
			w.seal(w.topic(fmt.Sprint("t", i), 1), 0, 2, brokerA)
		}
		w.startAll()
		pass(3 * time.Minute)
		w.killAll()
		n := w.withSource()
		defer n.killAll()
		n.startAll()
		var after storage.TopicUID
		for _, c := range []struct {
			want             restore.Options
			topics, requests int
		}{
			{restore.Options{}, count, fixed + count*perTopic},
			{restore.Options{Topic: "t7"}, 1, fixed + count - 1 + perTopic},
			{restore.Options{Limit: 15}, 15, fixed + 15*perTopic},
			{restore.Options{Limit: 15}, 5, fixed + 5*perTopic},
		} {
			c.want.After = after
			before, heads := requests(w.store), w.store.Calls(memstore.Head)
			plans, err := n.brokers[brokerA].service.Restore.Plans(t.Context(), "mem:/old", cluster, c.want)
			if got := requests(w.store) - before; err != nil || len(plans) != c.topics || got != c.requests {
				t.Fatalf("%+v: %d topics with %d requests: %v", c, len(plans), got, err)
			}
			if w.store.Calls(memstore.Head) != heads {
				t.Error("a probe uses HEAD, which takes two requests on S3 if the object is missing")
			}
			if c.want.Limit > 0 {
				after = plans[len(plans)-1].UID
			}
		}
		before := requests(w.store)
		s := n.brokers[brokerA].service.Restore
		_, err := s.Source(t.Context(), "mem:/old", cluster)
		if err == nil {
			_, err = s.Topic(t.Context(), "mem:/old", cluster, after, restore.Options{})
		}
		if got := requests(w.store) - before; err != nil || got != 1+1+16+perTopic { // cluster, versions, probes
			t.Errorf("%d requests to restore a topic: %v", got, err)
		}
		ref := newest(t, w.store, after).Ref()
		w.store.Damage(ref.Key(), 50)
		plans, err := n.brokers[brokerA].service.Restore.Plans(t.Context(), "mem:/old", cluster,
			restore.Options{Topic: w.record(after).Name})
		if older, _ := manifest.Versions(t.Context(), w.store, ref); err != nil || len(plans) != 1 {
			t.Errorf("a topic is not found by name if the newest of the manifests %v is corrupt: %v", older, err)
		}
	})
}

func TestColdReadOfSmallObjects(t *testing.T) {
	const count = 80
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.policy.LocalAge = tiering.Max(time.Duration(0))
		for range count {
			w.seal(topic, 0, 2, brokerA)
		}
		w.brokers[brokerA].start()
		w.await("all evicted", func() bool { return w.evicted(topic) })
		b := w.brokers[brokerB]
		b.start()
		fetched := func() int {
			pass(time.Millisecond)
			return int(b.service.Status().Buckets[0].Cold.Gets)
		}
		most := 0
		for i, seg := range w.record(topic.UID).Ranges()[0].Closed {
			b.readWhole(seg)
			ahead := fetched() - (i + 1)
			if most = max(most, ahead); i == 0 && ahead != 1 {
				t.Errorf("a single read fetches %d more objects", ahead)
			}
		}
		if gets := fetched(); gets != count || most != coldread.MaxObjectsAhead {
			t.Errorf("%d GETs for %d objects, at most %d ahead", gets, count, most)
		}
	})
}

// readWhole reads a small segment from the bucket, and compares it with what was written.
func (b *broker) readWhole(seg *metadata.Segment) {
	b.t.Helper()
	got, err := b.service.Buckets.Read(b.t.Context(), seg, seg.Base, seg.End, 1<<20, nil)
	if err != nil || got[len(got)-1].Header.End() != seg.End || !bytes.Contains(b.made[seg.ID].File, got[0].Data) {
		b.t.Fatalf("segment %s: %d batches, %v", seg.ID, len(got), err)
	}
}

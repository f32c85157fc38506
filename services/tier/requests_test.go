package tier_test

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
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
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		at := w.Seal(topic, 0, 5, BrokerA).End.Next()
		reset(w, topic, "readers", at)
		w.StartAll()
		expect := func(when string, version uint64, o storage.Offset) {
			t.Helper()
			Pass(time.Minute)
			if _, g := groups(w, topic); g.Version != version || g.Groups[0].Frontier.Positions[0].Offset != o {
				t.Fatalf("%s: want backup %d at offset %d, have %+v", when, version, o, g)
			}
		}
		expect("at the sealed end", 1, at)
		for n := range storage.Offset(10) {
			reset(w, topic, "readers", at+1+n)
			expect("in the open segment", 2, at+1)
		}
		w.Seal(topic, 0, 20, BrokerA)
		expect("after the seal", 3, at+10)
		reset(w, topic, "readers", at+11)
		expect("in a sealed segment", 4, at+11)
	})
}

func TestSealedSegmentCostsOneManifest(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		Pass(3 * time.Minute)
		for range 10 {
			puts := w.Store.Calls(memstore.Put)
			w.Seal(topic, 0, 2, BrokerA)
			Pass(2*time.Minute + 7*time.Second) // each seal meets another phase of the scans
			if n := w.Store.Calls(memstore.Put) - puts; n != 2 {
				t.Fatalf("%d PUTs for a segment and its manifest", n)
			}
			if got, want := newest(t, w.Store, topic.UID).MetaVersion, w.Topic(topic.UID).MetaVersion; got != want {
				t.Fatalf("the manifest has version %d, the topic %d", got, want)
			}
		}
	})
}

// requests counts the reads of a store.
func requests(s *memstore.Store) int {
	return s.Calls(memstore.Get) + s.Calls(memstore.Head) + s.Calls(memstore.List)
}

func TestRestorePlanRequests(t *testing.T) {
	const (
		count    = 20
		perTopic = 4      // manifest, objects, groups, last flush
		fixed    = 3      // the listings of the topics, watermarks and policies
		policies = 16 + 1 // their probes and manifest, which are read once
	)
	Bubble(t, func(t *testing.T, w *World) {
		for i := range count {
			w.Seal(w.CreateTopic(fmt.Sprint("t", i), 1), 0, 2, BrokerA)
		}
		w.StartAll()
		Pass(3 * time.Minute)
		w.KillAll()
		n := w.WithSource()
		defer n.KillAll()
		n.StartAll()
		var after storage.TopicUID
		for _, c := range []struct {
			want             restore.Options
			topics, requests int
		}{
			{restore.Options{}, count, fixed + policies + count*perTopic},
			{restore.Options{Topic: "t7"}, 1, fixed + count - 1 + perTopic},
			{restore.Options{Limit: 15}, 15, fixed + 15*perTopic},
			{restore.Options{Limit: 15}, 5, fixed + 5*perTopic},
		} {
			c.want.After = after
			before, heads := requests(w.Store), w.Store.Calls(memstore.Head)
			plans, err := n.Brokers[BrokerA].Service.Restore.Plans(t.Context(), "mem:/old", ClusterID, c.want)
			if got := requests(w.Store) - before; err != nil || len(plans) != c.topics || got != c.requests {
				t.Fatalf("%+v: %d topics with %d requests: %v", c, len(plans), got, err)
			}
			if w.Store.Calls(memstore.Head) != heads {
				t.Error("a probe uses HEAD, which takes two requests on S3 if the object is missing")
			}
			if c.want.Limit > 0 {
				after = plans[len(plans)-1].UID
			}
		}
		before := requests(w.Store)
		s := n.Brokers[BrokerA].Service.Restore
		_, err := s.Source(t.Context(), "mem:/old", ClusterID)
		if err == nil {
			_, err = s.Topic(t.Context(), "mem:/old", ClusterID, after, restore.Options{})
		}
		// cluster, watermarks, versions, probes, policies, schemas
		const want = 1 + 1 + 1 + 16 + 1 + 1 + perTopic
		if got := requests(w.Store) - before; err != nil || got != want {
			t.Errorf("%d requests to restore a topic: %v", got, err)
		}
		ref := newest(t, w.Store, after).Ref()
		w.Store.Damage(ref.Key(), 50)
		plans, err := n.Brokers[BrokerA].Service.Restore.Plans(t.Context(), "mem:/old", ClusterID,
			restore.Options{Topic: w.Topic(after).Name})
		if older, _ := manifest.Versions(t.Context(), w.Store, ref); err != nil || len(plans) != 1 {
			t.Errorf("a topic is not found by name if the newest of the manifests %v is corrupt: %v", older, err)
		}
	})
}

func TestColdReadOfSmallObjects(t *testing.T) {
	const count = 2 * coldread.MaxObjectsAhead
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Policy.LocalAge, w.Fold.After = tiering.Max(time.Duration(0)), 1000*time.Hour
		for range count {
			w.Seal(topic, 0, 2, BrokerA)
		}
		w.Brokers[BrokerA].Start()
		w.Await("all evicted", func() bool { return w.Evicted(topic) })
		b := w.Brokers[BrokerB]
		b.Start()
		fetched := func() int {
			Pass(time.Millisecond)
			return int(b.Service.Status().Buckets[0].Cold.Gets)
		}
		most := 0
		for i, seg := range w.Topic(topic.UID).Ranges()[0].Sealed {
			readWhole(b, seg)
			ahead := fetched() - (i + 1)
			most = max(most, ahead)
			if i == 0 && ahead != 1 {
				t.Errorf("a single read fetches %d more objects", ahead)
			}
		}
		if gets := fetched(); gets != count || most != coldread.MaxObjectsAhead {
			t.Errorf("%d GETs for %d objects, at most %d ahead", gets, count, most)
		}
	})
}

// readWhole reads a small segment from the bucket, and compares it with what was written.
func readWhole(b *Broker, seg *metadata.Segment) {
	b.T.Helper()
	got, err := b.Service.Buckets.Read(b.T.Context(), seg, seg.Base, seg.End, 1<<20, nil)
	if err != nil || got[len(got)-1].Header.End() != seg.End || !bytes.Contains(b.Made[seg.ID].File, got[0].Data) {
		b.T.Fatalf("segment %s: %d batches, %v", seg.ID, len(got), err)
	}
}

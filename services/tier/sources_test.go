package tier

import (
	"fmt"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"

	"github.com/malachilog/malachi/e2e/inv"
)

// Source buckets are closed after a restore unless the cluster still needs them.
func TestSourcesAreClosed(t *testing.T) {
	inv.Covers(t, "INV-O7")
	bubble(t, func(t *testing.T, w *world) {
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 3, brokerA)
		w.startAll()
		if err := w.brokers[brokerA].service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		pass(time.Minute)
		w.killAll()
		n := newWorld(t)
		defer n.killAll()
		n.cluster = storage.ClusterID{8}
		n.others = map[string]*memstore.Store{}
		for i := range 20 {
			n.others[fmt.Sprint("mem:/old", i)] = w.store
		}
		n.startAll()
		pass(time.Minute)
		s := n.brokers[brokerB].service
		open := func() int { return len(s.Buckets.Status()) }
		before := open()
		for url := range n.others {
			from, err := s.Restore.Source(t.Context(), url, storage.ClusterID{})
			if err != nil || from != cluster {
				t.Fatal(from, err)
			}
			if err := s.Buckets.CloseSource(t.Context(), url); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := s.Restore.Source(t.Context(), "mem:/none", storage.ClusterID{}); err == nil {
			t.Fatal("there is no such bucket")
		}
		for _, url := range []string{"mem:/none", s.cfg.Bucket} {
			if err := s.Buckets.CloseSource(t.Context(), url); err != nil {
				t.Fatal(err)
			}
		}
		if now := open(); now != before {
			t.Errorf("%d buckets are open, %d were", now, before)
		}
		if _, err := s.Restore.Topic(t.Context(), "mem:/old1", cluster, topic.UID, restore.Options{}); err != nil {
			t.Fatal(err)
		}
		if err := s.Buckets.CloseSource(t.Context(), "mem:/old1"); err != nil || open() != before+1 {
			t.Errorf("a bucket in which a topic lies was closed: %v", err)
		}
	})
}

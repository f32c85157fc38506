package tier_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// Source buckets are closed after a restore unless the cluster still needs them.
func TestSourcesAreClosed(t *testing.T) {
	inv.Covers(t, "INV-O7")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 3, BrokerA)
		w.StartAll()
		if err := w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		Pass(time.Minute)
		w.KillAll()
		n := NewWorld(t)
		defer n.KillAll()
		n.Cluster = storage.ClusterID{8}
		n.Others = map[string]*memstore.Store{}
		for i := range 20 {
			n.Others[fmt.Sprint("mem:/old", i)] = w.Store
		}
		n.StartAll()
		Pass(time.Minute)
		s := n.Brokers[BrokerB].Service
		open := func() int { return len(s.Buckets.Status()) }
		before := open()
		for url := range n.Others {
			from, err := s.Restore.Source(t.Context(), url, storage.ClusterID{})
			if err != nil || from != ClusterID {
				t.Fatal(from, err)
			}
			if err := s.Buckets.CloseSource(t.Context(), url); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := s.Restore.Source(t.Context(), "mem:/none", storage.ClusterID{}); err == nil {
			t.Fatal("there is no such bucket")
		}
		for _, url := range []string{"mem:/none", "mem:/"} {
			if err := s.Buckets.CloseSource(t.Context(), url); err != nil {
				t.Fatal(err)
			}
		}
		if now := open(); now != before {
			t.Errorf("%d buckets are open, %d were", now, before)
		}
		if _, err := s.Restore.Topic(t.Context(), "mem:/old1", ClusterID, topic.UID, restore.Options{}); err != nil {
			t.Fatal(err)
		}
		if err := s.Buckets.CloseSource(t.Context(), "mem:/old1"); err != nil || open() != before+1 {
			t.Errorf("a bucket in which a topic lies was closed: %v", err)
		}
	})
}

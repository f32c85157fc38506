package tier_test

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/schema/registry"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// backupKinds are parts of the keys of the metadata that a restore needs.
var backupKinds = []string{"/s1/", "/m1/", "/m1/cluster/", "/g1/", "/BROKERS", "/OWNER"}

func anyTopic(string) bool { return true }

// backUpEverything starts a cluster whose bucket has each kind of backup.
func backUpEverything(t *testing.T, w *World) {
	w.ScrubInterval = 20 * time.Minute
	topic, _ := w.FlushedTopic(t)
	Pass(2 * time.Minute) // so that the groups are due at another time than the manifest
	reset(w, topic, "readers", 1)
	err := w.ChangeSchemas(t.Context(), func(table *registry.Table) (*registry.Table, error) {
		mode := registry.ReadOnly
		return table.Configure(registry.Change{Mode: &mode})
	})
	if err != nil {
		t.Fatal(err)
	}
	Pass(time.Minute)
}

func TestLostBackupsAreRewritten(t *testing.T) {
	inv.Covers(t, "INV-L5")
	for name, repair := range map[string]func(*World) error{
		"flush": func(w *World) error {
			s := w.Brokers[BrokerA].Service
			return errors.Join(s.Flush(w.T.Context(), "orders", nil), s.FlushMetadata(w.T.Context(), anyTopic))
		},
		"daily check": func(w *World) error {
			Pass(w.ScrubInterval + time.Minute)
			return nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				backUpEverything(t, w)
				for _, kind := range backupKinds {
					DeleteKeysWith(t, w.Store, kind)
				}
				if err := repair(w); err != nil {
					t.Fatal(err)
				}
				for _, kind := range backupKinds {
					if len(KeysWith(t, w.Store, kind)) == 0 {
						t.Errorf("the bucket has no %s", kind)
					}
				}

				intact, garbage := map[string][]byte{}, objectstore.ContentOf([]byte("garbage"))
				for _, key := range append(KeysWith(t, w.Store, "/s1/"), KeysWith(t, w.Store, "/m1/")...) {
					intact[key] = w.Object(key)
					if _, err := w.Store.Put(t.Context(), key, garbage, objectstore.PutOptions{}); err != nil {
						t.Fatal(err)
					}
				}
				if err := repair(w); err != nil || len(intact) != 3 {
					t.Fatalf("repair of %d objects: %v", len(intact), err)
				}
				for key, want := range intact {
					if !bytes.Equal(w.Object(key), want) {
						t.Errorf("%s is still corrupt", key)
					}
				}
			})
		})
	}
}

func TestBackupThatCannotBeRewrittenIsReported(t *testing.T) {
	inv.Covers(t, "INV-L5")
	Bubble(t, func(t *testing.T, w *World) {
		backUpEverything(t, w)
		s := w.Brokers[BrokerA].Service
		DeleteKeysWith(t, w.Store, "/s1/")
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: ClusterID.String() + "/s1/"})
		if s.Flush(t.Context(), "orders", nil) == nil || s.FlushMetadata(t.Context(), anyTopic) == nil {
			t.Error("a flush succeeded without the schemas")
		}
		Pass(2 * time.Minute)
		if got := s.Status().FailingBackups; len(got) != 1 || !strings.Contains(got[0], "the schemas") {
			t.Errorf("failing backups: %q", got)
		}
		w.Store.Heal()
		Pass(2 * time.Minute)
		if got := s.Status().FailingBackups; len(got) != 0 {
			t.Errorf("failing backups after the repair: %q", got)
		}
	})
}

func TestFlushNoticesThatFoldedHistoryIsExpiring(t *testing.T) {
	inv.Covers(t, "INV-L5")
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.StartAll()
		topic, b := w.FoldedTopic("orders", 4), w.Brokers[BrokerA]
		DeleteKeysWith(t, w.Store, w.KeyOf(b.LiveSegments(topic)[0]))
		if err := b.Service.Flush(t.Context(), "orders", nil); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("flush: %v", err)
		}
	})
}

func TestLackOfMemoryDoesNotCountAgainstTheBucket(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		_, seg := w.FlushedTopic(t)
		s := w.Brokers[BrokerA].Service
		_, err := s.Buckets.Read(t.Context(), seg, seg.Base, seg.End, 1<<20, func(int) []byte { return nil })
		if fault := s.Status().Buckets[0].ReadFault; !errors.Is(err, storage.ErrOverloaded) || fault != "" {
			t.Errorf("the read failed with %v, and the bucket's fault is %q", err, fault)
		}
	})
}

func TestBucketStopsFailingOnceThePoliciesAreWritten(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Prefix: ClusterID.String() + "/m1/"})
		w.StartAll()
		Pass(2 * time.Minute)
		w.Store.Heal()
		Pass(2 * time.Minute)
		if st := w.Brokers[BrokerA].Service.Status(); st.Buckets[0].Failing != "" || len(st.FailingBackups) > 0 {
			t.Errorf("got %+v, want no Failing and no failing backups", st)
		}
	})
}

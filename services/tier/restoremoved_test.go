package tier_test

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/avro"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// moveOrders leaves orders with two segments and the groups "deleted" and "kept" in the archive,
// which then misses all changes. The topic continues in the bucket of the policy "next".
func moveOrders(w *World) *metadata.Topic {
	orders := w.Topic(backUpTwoBuckets(w))
	w.Others[nextURL] = memstore.New(memstore.Config{})
	setPolicy(w, "next", root.Settings{TieringBucket: new(nextURL)})
	reset(w, orders, "deleted", 1)
	reset(w, orders, "kept", 1)
	w.StartAll()
	Pass(2 * time.Minute)
	w.KillAll()
	w.Others[archiveURL].Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put})
	w.Buckets["orders"] = nextURL
	w.MustApply(&metadata.UpdateTopic{
		Name: "orders", UID: orders.UID, Nonce: w.NextNonce(), ExpectVersion: w.Topic(orders.UID).MetaVersion,
		Policy: new("next"),
	})
	w.MustApply(&metadata.ChangeGroups{Changes: []metadata.GroupChange{
		{TopicName: "orders", Topic: orders.UID, Group: "deleted", Change: group.Change{Kind: group.Delete}},
	}})
	w.Seal(orders, 0, 2, BrokerA)
	w.StartAll()
	Pass(3 * time.Minute)
	return orders
}

const nextURL = "s3://next/x"

func TestRestoreFollowsATopicToItsNewestBucket(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		orders := moveOrders(w)
		n := newTarget(w)
		defer n.KillAll()
		n.Others[nextURL], n.Others["mem:/copy"] = w.Others[nextURL], w.Others[archiveURL]
		n.StartAll()
		s := n.Brokers[BrokerA].Service.Restore
		r, err := s.Topic(t.Context(), archiveURL, ClusterID, orders.UID, restore.Options{As: "copy"})
		must(t, err)
		if r.Plan.Segments != 3 || len(r.Plan.Holes) > 0 || len(r.Plan.Groups) != 1 {
			t.Errorf("restored %+v", r.Plan)
		}

		w.MustApply(&metadata.DeleteTopic{Name: "orders", Nonce: w.NextNonce(), Time: 9})
		_ = w.Brokers[BrokerA].Service.Manifests.WriteTombstone(t.Context(), w.Topic(orders.UID)) // the archive fails
		for _, c := range []struct {
			url, as string
			deleted bool
		}{{archiveURL, "", true}, {archiveURL, "old", false}, {"mem:/copy", "", false}} {
			plans, err := s.Plans(t.Context(), c.url, ClusterID, restore.Options{Topic: "orders", As: c.as})
			must(t, err)
			if plans[0].Deleted != c.deleted {
				t.Errorf("%+v: got %+v, want deleted: %v", c, plans, c.deleted)
			}
		}
	})
}

func TestRestoreReportsUnreadableManifestsInTheNewestBucket(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		orders := moveOrders(w)
		w.KillAll()
		next := w.Others[nextURL]
		must(t, objectstore.Each(t.Context(), next, ClusterID.String()+"/m1/", func(o objectstore.Info) error {
			next.Damage(o.Key, 30)
			return nil
		}))
		n := newTarget(w)
		defer n.KillAll()
		n.Others[nextURL] = next
		n.StartAll()
		s := n.Brokers[BrokerA].Service.Restore
		r, err := s.Topic(t.Context(), archiveURL, ClusterID, orders.UID, restore.Options{})
		must(t, err)
		if !strings.Contains(r.Note, "later state in "+nextURL) {
			t.Errorf("the note is %q", r.Note)
		}
	})
}

func TestPlanSaysThatANameIsTaken(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		backUpTwoBuckets(w)
		n := newTarget(w)
		defer n.KillAll()
		uid := storage.TopicUID{0x77}
		n.MustApply(&metadata.CreateTopic{Name: "clicks", UID: uid, Nonce: n.NextNonce(), InitialRanges: 1})
		n.Seal(n.Topic(uid), 0, 1, BrokerA)
		n.StartAll()
		s := n.Brokers[BrokerA].Service.Restore
		for as, isTaken := range map[string]bool{"": true, "free": false} {
			want := restore.Options{Topic: "clicks", As: as}
			plans, err := s.Plans(t.Context(), "mem:/old", ClusterID, want)
			must(t, err)
			_, err = s.Topic(t.Context(), "mem:/old", ClusterID, plans[0].UID, want)
			if strings.Contains(plans[0].Notice, "NOT") != isTaken || (err != nil) != isTaken {
				t.Errorf("as %q: %q, %v", as, plans[0].Notice, err)
			}
		}
	})
}

func TestFormerBucketRevivesNoGroupInARecovery(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		orders := moveOrders(w)
		w.KillAll()
		open := func(_ context.Context, url string) (objectstore.Bucket, error) {
			return cmp.Or(w.Others[url], w.Store), nil
		}
		own := recovery.Metadata{Root: w.CachedState(), Vnodes: map[uint32]*metadata.View{0: w.Machine.View()}}
		merged, err := restore.SurveyBuckets(t.Context(), own, "mem:/", open).
			Merge(restore.Survivor{Self: BrokerA, Timeline: 7, Nonce: metadata.Nonce{7}, Now: 7})
		must(t, err)
		names := ""
		merged.Metadata.Vnodes[0].GroupsOf(orders.UID, "", "", func(name string, _ *group.Group) bool {
			names += name
			return true
		})
		if names != "kept" {
			t.Errorf("the groups are %q", names)
		}
	})
}

func TestSecondRestoreUsesHigherKafkaOffsets(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		uid := storage.TopicUID{0x77}
		w.MustApply(&metadata.CreateTopic{Name: "t", UID: uid, Nonce: w.NextNonce(), InitialRanges: 1, Partitions: 1})
		w.Seal(w.Topic(uid), 0, 2, BrokerA)
		backUpTwoBuckets(w)
		restoreOnce := func() int64 {
			n := newTarget(w)
			defer n.KillAll()
			n.StartAll()
			must(t, restoreAll(t.Context(), n, "mem:/old", restore.Options{Topic: "t"}))
			return n.Topic(uid).Owners()[0].Partition.Base
		}
		first := restoreOnce()
		Pass(time.Minute)
		if second := restoreOnce(); second < first+60_000_000 {
			t.Errorf("the copies continue at %d and %d", first, second)
		}
	})
}

func TestTopicWithAConflictingSchemaIDNeedsConsent(t *testing.T) {
	importSchema := func(w *World, text string) {
		must(w.T, w.ChangeSchemas(w.T.Context(), func(table *registry.Table) (*registry.Table, error) {
			table, err := table.Configure(registry.Change{Mode: new(registry.Import)})
			must(w.T, err)
			draft := registry.Draft{Subject: "clicks-value", ID: 7, Type: schema.Avro, Text: text}
			r, err := table.Prepare(&draft, avro.Compile)
			must(w.T, err)
			table, _, err = table.Register(r)
			return table, err
		}))
	}
	Bubble(t, func(t *testing.T, w *World) {
		importSchema(w, `"int"`)
		backUpTwoBuckets(w)
		n := newTarget(w)
		defer n.KillAll()
		importSchema(n, `"string"`)
		n.StartAll()
		s := n.Brokers[BrokerA].Service.Restore
		plans, err := s.Plans(t.Context(), "mem:/old", ClusterID, restore.Options{})
		must(t, err)
		for _, p := range plans {
			r, err := s.Topic(t.Context(), "mem:/old", ClusterID, p.UID, restore.Options{})
			refused := p.Name == "clicks"
			if (p.Why != "") != refused || errors.Is(err, storage.ErrConflict) != refused ||
				strings.Contains(r.Note, "wrong values") == refused {
				t.Errorf("%+v: got %v, want a refusal: %t, or else a warning of wrong values", p, err, refused)
			}
		}
		must(t, restoreAll(t.Context(), n, "mem:/old", restore.Options{IgnoreSchemaConflicts: true}))
	})
}

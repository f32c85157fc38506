package tier_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

const archiveURL = "s3://archive/x"

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func setPolicy(w *World, name string, s root.Settings) {
	_, exists := w.CachedState().NamedPolicy(name)
	_, err := w.UpdatePolicy(w.T.Context(), controlplane.PolicyUpdate{Name: name, Create: !exists, Settings: s})
	must(w.T, err)
}

// backUpTwoBuckets leaves the topics clicks and accounts in the default bucket of w, and orders in
// the bucket of its policy. All inherit a retention of a week.
func backUpTwoBuckets(w *World) (orders storage.TopicUID) {
	w.CompleteRoot()
	w.Others = map[string]*memstore.Store{archiveURL: memstore.New(memstore.Config{})}
	w.Buckets = map[string]string{"orders": archiveURL}
	setPolicy(w, root.DefaultPolicy, root.Settings{RetentionMaxAge: new(tiering.Max(168 * time.Hour))})
	setPolicy(w, "archive", root.Settings{TieringBucket: new(archiveURL)})
	setPolicy(w, "events", root.Settings{KeyIndex: new(true)})
	for _, c := range [][2]string{{"clicks", ""}, {"accounts", "events"}, {"orders", "archive"}} {
		topic := w.CreateTopic(c[0], 1)
		w.MustApply(&metadata.UpdateTopic{
			Name: c[0], UID: topic.UID, Nonce: w.NextNonce(), ExpectVersion: topic.MetaVersion, Policy: &c[1],
		})
		w.Seal(topic, 0, 2, BrokerA)
		w.Seal(topic, 0, 2, BrokerA)
		orders = topic.UID
	}
	w.StartAll()
	Pass(2 * time.Minute)
	w.KillAll()
	return orders
}

func newTarget(w *World) *World {
	n := w.WithSource()
	n.Others[archiveURL], n.Buckets = w.Others[archiveURL], map[string]string{}
	n.CompleteRoot()
	return n
}

// restoreAll makes the calls of `malachi restore`, until one fails.
func restoreAll(ctx context.Context, n *World, url string, want restore.Options) error {
	s := n.Brokers[BrokerA].Service.Restore
	want.WithoutPolicies = want.Topic != ""
	plans, err := s.Plans(ctx, url, ClusterID, want)
	if err == nil && want.Topic == "" {
		_, err = s.Policies(ctx, url, ClusterID)
	}
	for i := 0; err == nil && i < len(plans); i++ {
		if !plans[i].AlreadyRestored {
			_, err = s.Topic(ctx, url, ClusterID, plans[i].UID, want)
		} else if want.As != "" {
			err = s.Adopt(ctx, want.As, nil)
		}
	}
	return err
}

// describeCluster returns what a restore decides, without the values that are random.
func describeCluster(n *World) (out []string) {
	st := n.CachedState()
	for _, p := range st.Policies {
		out = append(out, fmt.Sprint(p.Name, p.Settings.Texts()))
	}
	all, err := n.ReadAll(n.T.Context()) // with unfinished imports
	must(n.T, err)
	for t := range all.Topics() {
		line := fmt.Sprint(t.Name, t.Overrides, st.KeepingOf(t, 0).Configured)
		for seg := range topics.SealedSegments(t) {
			line += fmt.Sprint(" ", seg.End, seg.Object.Origin != nil)
		}
		out = append(out, line)
	}
	slices.Sort(out)
	return out
}

func TestStagingTopicDoesNotKeepTheDefaultPolicyFromARestore(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		backUpTwoBuckets(w)
		setPolicy(w, root.DefaultPolicy, root.Settings{SegmentMaxAge: new(time.Minute)}) // applies to staging too
		w.StartAll()
		must(t, w.Brokers[BrokerA].Service.FlushMetadata(t.Context(), anyTopic))
		w.KillAll()
		n := newTarget(w)
		defer n.KillAll()
		n.MustApply(&metadata.AdoptLevel{Level: storage.CurrentLevel})
		n.CreateTopic(transaction.StagingTopic, 1)
		n.StartAll()
		did, err := n.Brokers[BrokerA].Service.Restore.Policies(t.Context(), "mem:/old", ClusterID)
		must(t, err)
		if !slices.Contains(did.Created, root.DefaultPolicy) {
			t.Errorf("got %+v, want the policy default created", did)
		}
	})
}

func TestInterruptedRestoreCanBeRepeated(t *testing.T) {
	inv.Covers(t, "INV-F2", "INV-F3")
	Bubble(t, func(t *testing.T, w *World) {
		backUpTwoBuckets(w)
		// run stops the restore after a number of writes to the metadata, and then repeats it.
		run := func(hasTopic bool, want restore.Options, steps int) (_ []string, stopped bool) {
			n := newTarget(w)
			defer n.KillAll()
			if hasTopic {
				n.CreateTopic("ledger", 1)
			}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			n.LosePolicyResponse = func() bool {
				if steps--; steps == 0 {
					stopped = true
					cancel()
				}
				return steps == 0
			}
			n.LoseResponse = func(metadata.Command) bool { return n.LosePolicyResponse() }
			n.StartAll()
			if err := restoreAll(ctx, n, "mem:/old", want); err != nil && !stopped {
				t.Fatal(err)
			}
			if err := restoreAll(t.Context(), n, "mem:/old", want); err != nil {
				t.Errorf("%+v, repeated: %v", want, err)
			}
			return describeCluster(n), stopped
		}
		for _, hasTopic := range []bool{false, true} {
			for _, want := range []restore.Options{{}, {Topic: "accounts"}, {Topic: "accounts", As: "copy"}} {
				whole, _ := run(hasTopic, want, -1)
				for steps, stopped := 1, true; stopped; steps++ {
					var got []string
					if got, stopped = run(hasTopic, want, steps); !slices.Equal(got, whole) || (!stopped && steps < 5) {
						t.Fatalf("%+v, stopped after step %d:\n%q\nwant\n%q", want, steps, got, whole)
					}
				}
			}
		}
	})
}

func TestRestoreLeavesExistingTopicsAlone(t *testing.T) {
	inv.Covers(t, "INV-F2")
	Bubble(t, func(t *testing.T, w *World) {
		backUpTwoBuckets(w)
		n := newTarget(w)
		defer n.KillAll()
		n.CreateTopic("ledger", 1)
		n.StartAll()
		summary, err := n.Brokers[BrokerA].Service.Restore.Summarize(t.Context(), "mem:/old", ClusterID,
			restore.Options{}, true)
		if err != nil || !strings.Contains(strings.Join(summary.Notices, ""), "existing topic ledger") {
			t.Errorf("got %+v, %v; want a notice about the existing topic ledger", summary, err)
		}
		must(t, restoreAll(t.Context(), n, "mem:/old", restore.Options{}))
		for _, topic := range n.CachedTopics(0) {
			want := tiering.Max(168 * time.Hour)
			if topic.Name == "ledger" {
				want = tiering.Limit[time.Duration]{}
			}
			if p, _ := n.CachedState().PolicyOf(topic); p.RetentionMaxAge != want {
				t.Errorf("topic %s has the retention %+v", topic.Name, p.RetentionMaxAge)
			}
		}
	})
}

// Each bucket has the policies, so a restore from any of them knows what its topics kept.
func TestRestoreNamesTheTopicsOfOtherBuckets(t *testing.T) {
	inv.Covers(t, "INV-F2", "INV-F3")
	Bubble(t, func(t *testing.T, w *World) {
		orders := backUpTwoBuckets(w)
		n := newTarget(w)
		defer n.KillAll()
		setPolicy(n, root.DefaultPolicy, root.Settings{
			Compaction: new(true), RetentionMaxAge: new(tiering.Max(time.Hour)),
		})
		n.StartAll()
		s := n.Brokers[BrokerA].Service.Restore
		summarize := func(url string, want restore.Options) restore.Summary {
			out, err := s.Summarize(t.Context(), url, ClusterID, want, true)
			must(t, err)
			return out
		}
		if got := summarize("mem:/old", restore.Options{}).Omitted; len(got) != 1 || got[0].Name != "orders" ||
			!strings.Contains(got[0].Command, archiveURL) {
			t.Errorf("omitted: %+v", got)
		}
		if got := summarize("mem:/old", allowing()); len(got.Omitted) > 0 ||
			!strings.Contains(strings.Join(got.Notices, ""), "--from '"+archiveURL) {
			t.Errorf("with a bucket that is not allowed: %+v", got)
		}
		got := summarize(archiveURL, restore.Options{}).Notices
		if !strings.Contains(fmt.Sprint(got), "default bucket") {
			t.Errorf("from the second bucket: %+v", got)
		}
		r, err := s.Topic(t.Context(), archiveURL, ClusterID, orders, restore.Options{})
		if err != nil || r.Kept != "for 168h0m0s after the restore" {
			t.Errorf("got %+v, %v; want Kept for 168h0m0s after the restore", r, err)
		}
		if got := summarize("mem:/old", restore.Options{}).Omitted; len(got) > 0 {
			t.Errorf("omitted after its restore: %+v", got)
		}
	})
}

func TestNothingIsWrittenToTheBucketOfASourcePolicy(t *testing.T) {
	inv.Covers(t, "INV-F2")
	Bubble(t, func(t *testing.T, w *World) {
		orders := backUpTwoBuckets(w)
		before := writes(w.Others[archiveURL])
		n := newTarget(w)
		defer n.KillAll()
		n.StartAll()
		s := n.Brokers[BrokerA].Service.Restore
		must(t, restoreAll(t.Context(), n, "mem:/old", restore.Options{}))
		if p, ok := n.CachedState().NamedPolicy("archive"); !ok || p.TieringBucket != "" {
			t.Errorf("the policy was restored as %+v", p)
		}
		// An earlier version has restored the policy with its bucket.
		setPolicy(n, "archive", root.Settings{TieringBucket: new(archiveURL)})
		_, err := s.Topic(t.Context(), archiveURL, ClusterID, orders, restore.Options{})
		if !errors.Is(err, storage.ErrConflict) {
			t.Fatalf("the restore returned %v", err)
		}
		// It has restored the topic too.
		setPolicy(n, "archive", root.Settings{TieringBucket: new("")})
		must(t, restoreAll(t.Context(), n, archiveURL, restore.Options{}))
		n.KillAll()
		n.Buckets["orders"] = archiveURL
		n.Seal(n.Topic(orders), 0, 2, BrokerA)
		n.StartAll()
		s = n.Brokers[BrokerA].Service.Restore
		must(t, n.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil))
		if err := s.Adopt(t.Context(), "orders", nil); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("the adoption returned %v", err)
		}
		Pass(15 * time.Minute)
		if writes(w.Others[archiveURL]) != before {
			t.Error("the source was written to")
		}
	})
}

func TestFlushUpdatesTheFormerBucketOfATopic(t *testing.T) {
	inv.Covers(t, "INV-F3")
	Bubble(t, func(t *testing.T, w *World) {
		backUpTwoBuckets(w)
		w.Buckets["clicks"] = archiveURL
		w.StartAll()
		Pass(30 * time.Second) // the next periodic manifest is not due before the flush ends
		clicks, err := w.ReadTopic(t.Context(), "clicks")
		must(t, err)
		w.Seal(clicks, 0, 2, BrokerA)
		s := w.Brokers[BrokerA].Service
		// The upload also wakes the background writer, which must not do the work of FlushMetadata.
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put})
		must(t, s.Flush(t.Context(), "clicks", nil))
		Pass(time.Second)
		w.Store.Heal()
		must(t, s.FlushMetadata(t.Context(), anyTopic))
		w.KillAll()
		n := newTarget(w)
		defer n.KillAll()
		n.StartAll()
		r, err := n.Brokers[BrokerA].Service.Restore.Topic(t.Context(), "mem:/old", ClusterID, clicks.UID,
			restore.Options{})
		must(t, err)
		if r.Plan.Segments != 3 {
			t.Errorf("%d of 3 segments were restored", r.Plan.Segments)
		}
	})
}

// One topic is still in the metadata, as while a broker is offline. The removal of the other one
// has given up on the bucket.
func TestFlushRecordsDeletions(t *testing.T) {
	inv.Covers(t, "INV-F3")
	Bubble(t, func(t *testing.T, w *World) {
		orders := backUpTwoBuckets(w)
		w.SweepInterval = 1000 * time.Hour
		w.StartAll()
		Pass(time.Minute)
		for _, name := range []string{"clicks", "orders"} {
			w.MustApply(&metadata.DeleteTopic{Name: name, Nonce: w.NextNonce(), Time: 9})
		}
		w.MustApply(&metadata.ForgetTopic{Name: "orders", UID: orders})
		s := w.Brokers[BrokerB].Service
		w.Others[archiveURL].Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put})
		if err := s.FlushMetadata(t.Context(), anyTopic); !errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("the flush returned %v while a bucket refused writes", err)
		}
		w.Others[archiveURL].Heal()
		must(t, s.FlushMetadata(t.Context(), anyTopic))
		w.KillAll()
		n := newTarget(w)
		defer n.KillAll()
		n.StartAll()
		for _, url := range []string{"mem:/old", archiveURL} {
			plans, err := n.Brokers[BrokerA].Service.Restore.Plans(t.Context(), url, ClusterID, restore.Options{})
			must(t, err)
			for _, p := range plans {
				if p.Deleted != (p.Name != "accounts") {
					t.Errorf("got %+v, want every topic deleted except accounts", p)
				}
			}
		}
	})
}

func TestTopicOfADeletedPolicyIsFoundFromTheDefaultBucket(t *testing.T) {
	inv.Covers(t, "INV-F3")
	for name, backUp := range map[string]func(*testing.T, *World){
		"later": func(*testing.T, *World) { Pass(2 * time.Minute) },
		"after a flush": func(t *testing.T, w *World) {
			must(t, w.Brokers[BrokerA].Service.FlushMetadata(t.Context(), anyTopic))
		},
	} {
		t.Run(name, func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				orders := backUpTwoBuckets(w)
				w.Buckets, w.Policy = nil, tiering.Policy{}
				w.StartAll()
				backUp(t, w)
				w.KillAll()
				n := newTarget(w)
				defer n.KillAll()
				n.StartAll()
				target := n.Brokers[BrokerA].Service.Restore
				r, err := target.Topic(t.Context(), "mem:/old", ClusterID, orders, restore.Options{})
				must(t, err)
				if r.Plan == nil || r.Plan.Segments != 2 {
					t.Errorf("restored %+v", r)
				}
			})
		})
	}
}

package tier

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

var errNotAllowed = errors.New("not one that callers may name")

// allowing returns restore options that allow only these buckets.
func allowing(urls ...string) restore.Options {
	return restore.Options{Allow: func(url string) error {
		for _, u := range urls {
			if url == u {
				return nil
			}
		}
		return errNotAllowed
	}}
}

// The restore succeeds once a policy of that name exists.
func TestRestoreRejectsPolicyWithDisallowedBucket(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		far, policy := "s3://far/x", "far"
		topic := w.topic("orders", 1)
		w.must(&metadata.UpdateTopic{
			Name: "orders", UID: topic.UID, Nonce: w.nonce(), ExpectVersion: topic.MetaVersion, Policy: &policy,
		})
		w.do(func() {
			w.root.Policies = append(w.root.Policies, root.NamedPolicy{
				Name: policy, Settings: root.Settings{TieringBucket: &far},
			})
			w.root.PolicyVersion++
		})
		w.seal(topic, 0, 2, brokerA)
		w.startAll()
		if err := w.brokers[brokerA].service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		pass(time.Minute)
		w.killAll()

		n := newWorld(t)
		defer n.killAll()
		n.cluster, n.others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.store}
		n.startAll()
		s := n.brokers[brokerB].service
		_, err := s.Restore.Topic(t.Context(), "mem:/old", cluster, topic.UID, allowing())
		if _, there := n.CachedState().NamedPolicy(policy); !errors.Is(err, errNotAllowed) || there ||
			n.record(topic.UID) != nil {
			t.Fatalf("it came back, or its policy: %v, %v", err, there)
		}
		n.do(func() { n.root.Policies = append(n.root.Policies, root.NamedPolicy{Name: policy}) })
		if _, err := s.Restore.Topic(t.Context(), "mem:/old", cluster, topic.UID, allowing()); err != nil {
			t.Error(err)
		}
	})
}

// A bucket named only by a manifest is opened if the caller may use it or the cluster already does.
// Otherwise the topic can be restored without it.
func TestRestoreOpensOnlyAllowedBuckets(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		const url = "s3://other/x"
		other := memstore.New(memstore.Config{})
		w.others = map[string]*memstore.Store{url: other}
		w.policy.Bucket = url
		topic := w.topic("orders", 1)
		w.seal(topic, 0, 2, brokerA)
		w.startAll()
		w.await("all in the first bucket", w.tiered)
		w.do(func() { w.policy.Bucket = "" })
		w.seal(topic, 0, 2, brokerA)
		if err := w.brokers[brokerA].service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		w.killAll()

		for name, c := range map[string]struct {
			want restore.Options
			used bool
			why  string
		}{
			"any": {}, "may be named": {want: allowing(url)}, "used here": {want: allowing(), used: true},
			"may not be named": {want: allowing(), why: errNotAllowed.Error()},
		} {
			n := newWorld(t)
			n.cluster, n.others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.store, url: other}
			if c.used {
				n.buckets = map[string]string{"mine": url}
				n.topic("mine", 1)
			}
			var opened atomic.Int32
			n.hang = func(at, op string) {
				if at == url && op == "open" {
					opened.Add(1)
				}
			}
			n.startAll()
			pass(time.Minute)
			s := n.brokers[brokerB].service
			var reads []string
			c.want.OnOpen = func(_ context.Context, url string) error { reads = append(reads, url); return nil }
			plans, err := s.Restore.Plans(t.Context(), "mem:/old", cluster, c.want)
			if err != nil || len(plans) != 1 || (plans[0].Plan == nil) != (c.why != "") ||
				!strings.Contains(plans[0].Why, c.why) || (opened.Load() == 0) != (c.why != "") {
				t.Errorf("%s: %+v, %v, opened %d times", name, plans, err, opened.Load())
			}
			for _, at := range reads { // as its caller does
				if err := s.Buckets.CloseSource(t.Context(), at); err != nil {
					t.Error(err)
				}
			}
			if open := slices.ContainsFunc(s.Buckets.Status(),
				func(b buckets.Status) bool { return b.URL == url }); open != c.used {
				t.Errorf("%s: open afterwards: %v", name, open)
			}
			if c.why != "" {
				if _, err := s.Restore.Topic(t.Context(), "mem:/old", cluster, topic.UID, c.want); !errors.Is(err,
					storage.ErrInvalid) {
					t.Errorf("%s: %v", name, err)
				}
				c.want.WithoutUnreachable = true
			}
			r, err := s.Restore.Topic(t.Context(), "mem:/old", cluster, topic.UID, c.want)
			if err != nil || (len(r.Plan.Holes) > 0) != (c.why != "") || (opened.Load() == 0) != (c.why != "") {
				t.Errorf("%s: %+v, %v, opened %d times", name, r.Plan, err, opened.Load())
			}
			n.killAll()
		}
	})
}

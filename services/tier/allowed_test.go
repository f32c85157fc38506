package tier_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/tier/buckets"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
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

// A bucket named only by a manifest is opened if the caller may use it or the cluster already does.
// Otherwise the topic can be restored without it.
func TestRestoreOpensOnlyAllowedBuckets(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		const url = "s3://other/x"
		other := memstore.New(memstore.Config{})
		w.Others = map[string]*memstore.Store{url: other}
		w.Policy.Bucket = url
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		w.Await("all in the first bucket", w.Tiered)
		w.Do(func() { w.Policy.Bucket = "" })
		w.Seal(topic, 0, 2, BrokerA)
		if err := w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil); err != nil {
			t.Fatal(err)
		}
		w.KillAll()

		for name, c := range map[string]struct {
			want restore.Options
			used bool
			why  string
		}{
			"any": {}, "may be named": {want: allowing(url)}, "used here": {want: allowing(), used: true},
			"may not be named": {want: allowing(), why: errNotAllowed.Error()},
		} {
			n := NewWorld(t)
			n.Cluster, n.Others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.Store, url: other}
			if c.used {
				n.Buckets = map[string]string{"mine": url}
				n.CreateTopic("mine", 1)
			}
			var opened atomic.Int32
			n.Hang = func(at, op string) {
				if at == url && op == "open" {
					opened.Add(1)
				}
			}
			n.StartAll()
			Pass(time.Minute)
			s := n.Brokers[BrokerB].Service
			var reads []string
			c.want.OnOpen = func(_ context.Context, url string) error { reads = append(reads, url); return nil }
			plans, err := s.Restore.Plans(t.Context(), "mem:/old", ClusterID, c.want)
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
				if _, err := s.Restore.Topic(t.Context(), "mem:/old", ClusterID, topic.UID, c.want); !errors.Is(err,
					storage.ErrInvalid) {
					t.Errorf("%s: got %v, want ErrInvalid", name, err)
				}
				c.want.WithoutUnreachable = true
			}
			r, err := s.Restore.Topic(t.Context(), "mem:/old", ClusterID, topic.UID, c.want)
			if err != nil || (len(r.Plan.Holes) > 0) != (c.why != "") || (opened.Load() == 0) != (c.why != "") {
				t.Errorf("%s: %+v, %v, opened %d times", name, r.Plan, err, opened.Load())
			}
			n.KillAll()
		}
	})
}

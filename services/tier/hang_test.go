package tier_test

import (
	"strings"
	"sync/atomic"
	"testing"
	"time"

	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// A hung mount gets few calls and is reported. Other buckets, retention and shutdown are
// unaffected, and work resumes when it recovers.
func TestHungMount(t *testing.T) {
	for _, hung := range []string{"open", "list", "all"} {
		t.Run(hung, func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				var gate atomic.Pointer[chan struct{}]
				var looks atomic.Int32
				w.Hang = func(url, op string) {
					if until := gate.Load(); until != nil && url == "mem:/far" && (op == hung || hung == "all") {
						if op == "open" || op == "moved" {
							looks.Add(1)
						}
						<-*until
					}
				}
				away := func() { until := make(chan struct{}); gate.Store(&until) }
				back := func() { close(*gate.Swap(nil)) }
				w.Others = map[string]*memstore.Store{"mem:/far": memstore.New(memstore.Config{})}
				w.Buckets = map[string]string{"far": "mem:/far"}
				near, far, a := w.CreateTopic("near", 1), w.CreateTopic("far", 1), w.Brokers[BrokerA]
				if hung != "open" {
					w.Seal(far, 0, 1, BrokerA)
					a.Start()
					w.Await("all in the buckets", w.Tiered)
					away()
				} else {
					away()
					a.Start()
				}
				for range 2 {
					w.Seal(far, 0, 1, BrokerA)
				}
				w.Do(func() { w.Root.PolicyVersion++ }) // so that their uploads begin at once, and take all places
				Pass(time.Minute)
				seg := w.Seal(near, 0, 1, BrokerA)
				Pass(time.Minute)
				if w.Topic(near.UID).Segment(seg.ID).Object == nil {
					t.Error("a segment for another bucket is not uploaded after a minute, want it uploaded")
				}
				Pass(time.Hour)
				if hung != "list" {
					if n := looks.Load(); n != 1 {
						t.Errorf("got %d hanging checks of the bucket, want 1", n)
					}
					if st := a.Service.Status().Buckets; len(st) != 2 ||
						!strings.Contains(st[1].Fault, "not responding") || st[0].Fault != "" {
						t.Errorf("got %+v, want only the second bucket not responding", st)
					}
				}
				back()
				w.Await("all in the buckets", w.Tiered)
				if st := a.Service.Status().Buckets; len(st) != 2 || st[1].Fault != "" {
					t.Errorf("after the bucket has returned: got %+v, want no fault", st)
				}

				away()
				defer back()
				Pass(time.Hour)
				w.Do(func() { w.Policy.RetentionAge = tiering.Max(time.Minute) })
				Pass(time.Hour)
				w.Do(func() {
					if a.Disk[seg.ID] != nil {
						t.Error("an expired copy is still on the disk")
					}
				})
				began := time.Now()
				a.Kill()
				if time.Since(began) > 10*time.Second {
					t.Errorf("the service stopped after %v, want at most 10s", time.Since(began))
				}
			})
		})
	}
}

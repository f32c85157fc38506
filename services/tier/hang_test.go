package tier

import (
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// A hung mount gets few calls and is reported. Other buckets, retention and shutdown are
// unaffected, and work resumes when it recovers.
func TestHungMount(t *testing.T) {
	for _, hung := range []string{"open", "list", "all"} {
		t.Run(hung, func(t *testing.T) {
			bubble(t, func(t *testing.T, w *world) {
				var gate atomic.Pointer[chan struct{}]
				var looks atomic.Int32
				w.hang = func(url, op string) {
					if until := gate.Load(); until != nil && url == "mem:/far" && (op == hung || hung == "all") {
						if op == "open" || op == "moved" {
							looks.Add(1)
						}
						<-*until
					}
				}
				away := func() { until := make(chan struct{}); gate.Store(&until) }
				back := func() { close(*gate.Swap(nil)) }
				w.others = map[string]*memstore.Store{"mem:/far": memstore.New(memstore.Config{})}
				w.buckets = map[string]string{"far": "mem:/far"}
				near, far, a := w.topic("near", 1), w.topic("far", 1), w.brokers[brokerA]
				if hung != "open" {
					w.seal(far, 0, 1, brokerA)
					a.start()
					w.await("all in the buckets", w.tiered)
					away()
				} else {
					away()
					a.start()
				}
				for range 2 {
					w.seal(far, 0, 1, brokerA)
				}
				w.do(func() { w.root.PolicyVersion++ }) // so that their uploads begin at once, and take all places
				pass(time.Minute)
				seg := w.seal(near, 0, 1, brokerA)
				pass(time.Minute)
				if w.record(near.UID).Segment(seg.ID).Object == nil {
					t.Error("a segment for another bucket is not there after a minute")
				}
				pass(time.Hour)
				if hung != "list" {
					if n := looks.Load(); n != 1 {
						t.Errorf("%d looks hang", n)
					}
					if st := a.service.Status().Buckets; len(st) != 2 ||
						!strings.Contains(st[1].Fault, "not responding") || st[0].Fault != "" {
						t.Errorf("%+v", st)
					}
				}
				back()
				w.await("all in the buckets", w.tiered)
				if st := a.service.Status().Buckets; len(st) != 2 || st[1].Fault != "" {
					t.Errorf("when it is back: %+v", st)
				}

				away()
				defer back()
				pass(time.Hour)
				w.do(func() { w.policy.RetentionAge = tiering.Max(time.Minute) })
				pass(time.Hour)
				w.do(func() {
					if a.disk[seg.ID] != nil {
						t.Error("an expired copy is still on the disk")
					}
				})
				began := time.Now()
				if a.kill(); time.Since(began) > 10*time.Second {
					t.Errorf("it has stopped after %v", time.Since(began))
				}
			})
		})
	}
}

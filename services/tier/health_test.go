package tier

import (
	"bytes"
	"context"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// listen has brokers look at their bucket, and returns their log, to be read after kill.
func (w *world) listen() *bytes.Buffer {
	var log bytes.Buffer
	w.log = slog.New(slog.NewTextHandler(&log, nil))
	w.examine = func(ctx context.Context, b objectstore.Bucket) string {
		for _, f := range doctor.Brief(ctx, b) {
			return f.Text
		}
		return ""
	}
	return &log
}

func TestDeniedBucketIsLoggedOnce(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		log := w.listen()
		w.store.Inject(memstore.Fault{Kind: memstore.Denied403})
		w.brokers[brokerA].start()
		pass(9 * time.Minute)
		w.brokers[brokerA].kill()
		if n := strings.Count(log.String(), "level=WARN"); n != 1 || !strings.Contains(log.String(), "credentials") {
			t.Errorf("%d warnings: %s", n, log.String())
		}
	})
}

// The fault is logged once and stays in the status while it lasts. Uploads continue.
func TestBrokenConditionalPutIsReported(t *testing.T) {
	bubble(t, func(t *testing.T, w *world) {
		log := w.listen()
		w.store.Inject(memstore.Fault{Kind: memstore.Unconditional, Op: memstore.Put, Prefix: "doctor"})
		w.seal(w.topic("orders", 1), 0, 2, brokerA)
		b := w.brokers[brokerA]
		b.start()
		w.await("all in the bucket", w.tiered)
		pass(10 * time.Minute)
		if st := b.service.Status().Buckets; len(st) != 1 || !strings.Contains(st[0].Fault, "If-None-Match") ||
			st[0].Failing != "" {
			t.Errorf("%+v", st)
		}
		if w.store.Heal() == 0 {
			t.Error("no check ran")
		}
		pass(2 * time.Minute)
		if st := b.service.Status().Buckets; len(st) != 1 || st[0].Fault != "" {
			t.Errorf("after it was mended: %+v", st)
		}
		calls := w.store.Calls(memstore.Put)
		pass(10 * time.Minute)
		if w.store.Calls(memstore.Put) != calls {
			t.Error("it is still looked at")
		}
		b.kill()
		if n := strings.Count(log.String(), "level=WARN"); n != 1 ||
			!strings.Contains(log.String(), "malachi doctor bucket 'mem:/'") ||
			!strings.Contains(log.String(), "If-None-Match") {
			t.Errorf("%d warnings: %s", n, log.String())
		}
	})
}

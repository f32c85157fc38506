package tier_test

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/process"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// listen has brokers look at their bucket, and returns their log.
func listen(w *World) *process.Log {
	var log process.Log
	w.Log = slog.New(slog.NewTextHandler(&log, nil))
	w.Examine = func(ctx context.Context, b objectstore.Bucket) string {
		for _, f := range doctor.Brief(ctx, b) {
			return f.Text
		}
		return ""
	}
	return &log
}

func TestDeniedBucketIsLoggedOnce(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		log := listen(w)
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403})
		w.Brokers[BrokerA].Start()
		Pass(9 * time.Minute)
		w.Brokers[BrokerA].Kill()
		if n := strings.Count(log.String(), "level=WARN"); n != 1 || !strings.Contains(log.String(), "credentials") {
			t.Errorf("%d warnings: %s", n, log.String())
		}
	})
}

// The fault is logged once and stays in the status while it lasts. Uploads continue.
func TestBrokenConditionalPutIsReported(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		log := listen(w)
		w.Store.Inject(memstore.Fault{Kind: memstore.Unconditional, Op: memstore.Put, Prefix: "doctor"})
		w.Seal(w.CreateTopic("orders", 1), 0, 2, BrokerA)
		b := w.Brokers[BrokerA]
		b.Start()
		w.Await("all in the bucket", w.Tiered)
		Pass(10 * time.Minute)
		if st := b.Service.Status().Buckets; len(st) != 1 || !strings.Contains(st[0].Fault, "If-None-Match") ||
			st[0].Failing != "" {
			t.Errorf("got %+v, want 1 result, the text %q and no Failing", st, "If-None-Match")
		}
		if w.Store.Heal() == 0 {
			t.Error("no check ran")
		}
		Pass(2 * time.Minute)
		if st := b.Service.Status().Buckets; len(st) != 1 || st[0].Fault != "" {
			t.Errorf("after it was mended: %+v", st)
		}
		calls := w.Store.Calls(memstore.Put)
		Pass(10 * time.Minute)
		if w.Store.Calls(memstore.Put) != calls {
			t.Error("it is still looked at")
		}
		b.Kill()
		if n := strings.Count(log.String(), "level=WARN"); n != 1 ||
			!strings.Contains(log.String(), "malachi doctor bucket 'mem:/'") ||
			!strings.Contains(log.String(), "If-None-Match") {
			t.Errorf("%d warnings: %s", n, log.String())
		}
	})
}

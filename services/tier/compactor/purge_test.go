package compactor_test

import (
	"log/slog"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/jobs"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
)

func TestPurgeSkipsNoObjectAfterAPanic(t *testing.T) {
	inv.Covers(t, "INV-K4")
	bubble(t, func(t *testing.T, f *fixture) {
		f.Grace = time.Hour
		f.write("a", "b", "a")
		f.StartAll()
		Pass(10 * time.Minute)
		old := f.KeyOf(f.topic().Ranges()[0].Sealed[0])
		f.compact()

		ctx := jobs.NewSupervisor(jobs.Config{}, jobs.Deps{Logger: slog.New(slog.DiscardHandler)}).Attach(t.Context())
		jobs.Try(ctx, jobs.Topic(f.uid), func() { panic("injected") })
		_, err := f.Brokers[BrokerA].Service.Sweep.PurgeBuckets(ctx, f.topic(), false)
		f.must(err)
		if f.Object(old) != nil {
			t.Fatal("the purge has succeeded, but a replaced object remains")
		}
	})
}

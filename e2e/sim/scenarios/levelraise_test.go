package scenarios

import (
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

func TestLevelRisesWhenTheStatusSays(t *testing.T) {
	inv.Covers(t, "INV-M19")
	simulate(t, setup{level: storage.FloorLevel}, func(f *fixture) {
		// Most of the day passes while the brokers are stopped, which costs no CPU time.
		restartAfter := func(d time.Duration) {
			for _, b := range f.Brokers() {
				b.Stop()
			}
			f.Sleep(d)
			f.start(f.Brokers()...)
		}
		status := func() *v1.GetClusterStatusResponse {
			return call(f, f.admin().GetClusterStatus, &v1.GetClusterStatusRequest{IncludeHealth: true})
		}
		announced := status()
		rises := announced.GetLevelRisesAt().AsTime()
		if left := time.Until(rises); left > 24*time.Hour || left < 23*time.Hour {
			f.t.Fatalf("the level rises in %v, want a day", left)
		}
		summary := announced.GetHealth().GetSummary()
		for _, want := range []string{rises.Format(time.RFC3339), "cannot be downgraded", "second region"} {
			if !strings.Contains(summary, want) || len(announced.GetHealth().GetWarnings()) > 0 {
				f.t.Errorf("got the health %v, want %q and no warning", announced.GetHealth(), want)
			}
		}

		restartAfter(time.Hour)
		if got := status().GetLevelRisesAt().AsTime(); !got.Equal(rises) {
			f.t.Errorf("after a restart, the level rises at %v, want %v", got, rises)
		}
		f.run("cluster", "level", "--postpone", "23h30m")
		postponed := status().GetLevelRisesAt().AsTime()
		if !postponed.After(rises) {
			f.t.Fatalf("after the postponement, the level rises at %v, want a time after %v", postponed, rises)
		}
		restartAfter(time.Until(postponed) - 5*time.Minute) // the first day has ended by then
		f.Sleep(time.Until(postponed) - time.Second)
		if got := status().GetLevel(); got != int32(storage.FloorLevel) {
			f.t.Fatalf("before the postponed time, the level is %d, want %d", got, storage.FloorLevel)
		}
		f.Sleep(time.Minute + 5*time.Second)
		if got := status(); got.GetLevel() != int32(storage.CurrentLevel) || got.GetLevelRisesAt() != nil {
			f.t.Errorf("got the level %d and a raise at %v, want %d and none",
				got.GetLevel(), got.GetLevelRisesAt(), storage.CurrentLevel)
		}
	})
}

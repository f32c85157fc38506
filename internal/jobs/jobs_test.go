package jobs_test

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/storage/journal"
)

func newSupervisor(cfg jobs.Config) (*jobs.Supervisor, *strings.Builder) {
	log := new(strings.Builder)
	return jobs.NewSupervisor(cfg, jobs.Deps{Logger: slog.New(slog.NewTextHandler(log, nil))}), log
}

func hitBug() { panic("a bug") }

func hasPanicked(f func()) (panicked bool) {
	defer func() { panicked = recover() != nil }()
	f()
	return false
}

func TestALoopRestartsWithABackoffAndIsReported(t *testing.T) {
	inv.Covers(t, "INV-L1")
	synctest.Test(t, func(t *testing.T) {
		s, log := newSupervisor(jobs.Config{})
		began := time.Now()
		var starts []int
		jobs.Run(s.Attach(t.Context()), "upload", func(context.Context) {
			starts = append(starts, int(time.Since(began).Seconds()))
			if len(starts) < 9 {
				hitBug()
			}
		})
		if want := []int{0, 1, 3, 7, 15, 31, 63, 123, 183}; !slices.Equal(starts, want) {
			t.Errorf("the loop started after %v seconds, want %v", starts, want)
		}
		if r := s.ListJobs()[0]; r.Job != "upload" || r.Panics != 8 || r.LastPanic.IsZero() {
			t.Errorf("report: %+v", r)
		}
		if stacks := strings.Count(log.String(), "hitBug"); stacks != 3 {
			t.Errorf("%d stacks were logged, want one per minute:\n%s", stacks, log)
		}
		<-time.After(jobs.ReportFor)
		if r := s.ListJobs()[0]; r.Panics != 8 || !r.LastPanic.IsZero() {
			t.Errorf("report after %v: %+v", jobs.ReportFor, r)
		}
	})
}

func TestAPanicDelaysOnlyItsTopic(t *testing.T) {
	inv.Covers(t, "INV-L1")
	synctest.Test(t, func(t *testing.T) {
		s, _ := newSupervisor(jobs.Config{})
		ctx := jobs.WithName(s.Attach(t.Context()), "retention")
		bad, good := jobs.Topic([16]byte{1}), jobs.Topic([16]byte{2})
		for range 10 {
			if jobs.Try(ctx, bad, hitBug) || !jobs.Try(ctx, good, func() {}) {
				t.Fatal("want a failure of the first topic only")
			}
			<-time.After(time.Second)
		}
		if r := s.ListJobs()[0]; r.Subject != bad || r.Panics != 4 {
			t.Errorf("report: %+v", r)
		}
	})
}

func TestAPanicInAChildGoroutineReachesTheJob(t *testing.T) {
	for name, work := range map[string]func(){
		"Run": func() { each.Run(2, 2, func(int) { hitBug() }) },
		"ErrGroup": func() {
			parts, ctx := each.WithContext(t.Context())
			parts.Go(func() error { <-ctx.Done(); return ctx.Err() })
			parts.Go(func() error { hitBug(); return nil })
			t.Errorf("Wait returned %v", parts.Wait())
		},
		"AsError": func() {
			_, err := panics.AsError(func() (int, error) { hitBug(); return 0, nil })()
			panics.Raise(err)
		},
	} {
		s, log := newSupervisor(jobs.Config{})
		if jobs.Guard(s.Attach(t.Context()), work) || !strings.Contains(log.String(), "hitBug") {
			t.Errorf("%s: the log lacks the first stack:\n%s", name, log)
		}
	}
}

func TestSomePanicsAreNotRecovered(t *testing.T) {
	s, _ := newSupervisor(jobs.Config{})
	strict, _ := newSupervisor(jobs.Config{ExitOnPanic: true})
	var broken *journal.Journal
	for name, run := range map[string]func(){
		"in the journal":       func() { jobs.Guard(s.Attach(t.Context()), func() { broken.Stats() }) },
		"in a test":            func() { jobs.Guard(strict.Attach(t.Context()), hitBug) },
		"without a supervisor": func() { jobs.Try(t.Context(), jobs.Subject{}, hitBug) },
	} {
		if !hasPanicked(run) {
			t.Errorf("a panic %s was recovered", name)
		}
	}
}

func TestGuardedWorkIsNotSkippedDuringABackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := newSupervisor(jobs.Config{})
		ctx := s.Attach(t.Context())
		if jobs.Guard(ctx, hitBug) {
			t.Error("work that panicked is reported as done")
		}
		if !jobs.Guard(ctx, func() {}) {
			t.Error("the next work was skipped")
		}
	})
}

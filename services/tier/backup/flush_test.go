package backup

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func TestRepeatedFlushEndsOnlyWithoutProgress(t *testing.T) {
	for name, c := range map[string]struct {
		topics, steps int
		step          time.Duration
		finishes      bool
	}{
		"many topics":     {20 * concurrentFlushes, 1, time.Second, true},
		"one large topic": {1, 20, time.Second, true},
		"hung bucket":     {20 * concurrentFlushes, 1, time.Hour, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			flush := func(ctx context.Context, _ string, onProgress func()) error {
				for i := range c.steps {
					if i > 0 {
						onProgress()
					}
					if err := pause.For(ctx, c.step); err != nil {
						return err
					}
				}
				return nil
			}
			began := time.Now()
			err := flushAgain(t.Context(), make([]string, c.topics), flush)
			if took := time.Since(began); (err == nil) != c.finishes || (!c.finishes && took != flushTimeout) {
				t.Errorf("%s: got %v after %v of simulated time", name, err, took)
			}
		})
	}
}

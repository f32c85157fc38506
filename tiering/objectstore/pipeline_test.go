package objectstore_test

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/tiering/objectstore"
)

func TestPipelineIsOrderedAndBounded(t *testing.T) {
	for bytes, want := range map[int64]int{0: 128, objectstore.TopicBytes: 32, 8 << 20: 4, 1 << 30: 1} {
		synctest.Test(t, func(t *testing.T) {
			p, used, most := objectstore.NewPipeline(t.Context()), 0, 0
			defer p.Stop()
			for i := range 200 {
				err := p.Add(bytes, func(ctx context.Context) func() error {
					err := pause.For(ctx, rand.N(time.Second))
					return func() error {
						if used++; used != i+1 {
							t.Errorf("result %d is used in place %d", i+1, used)
						}
						return err
					}
				})
				most = max(most, i+1-used)
				if err != nil {
					t.Fatal(err)
				}
			}
			if err := p.Wait(); err != nil || used != 200 || most != want {
				t.Errorf("tasks of %d bytes: %d used, %d at a time, %v", bytes, used, most, err)
			}
		})
	}
}

func TestStoppedPipelineLeavesNoTask(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, failure := objectstore.NewPipeline(t.Context()), errors.New("failed")
		var running atomic.Int64
		err := p.Add(0, func(context.Context) func() error { return func() error { return failure } })
		for err == nil {
			err = p.Add(0, func(ctx context.Context) func() error {
				running.Add(1)
				defer running.Add(-1)
				<-ctx.Done()
				return func() error { return errors.New("a result was used after the failure") }
			})
		}
		synctest.Wait()
		p.Stop()
		if !errors.Is(err, failure) || running.Load() != 0 {
			t.Errorf("%v, with %d tasks left", err, running.Load())
		}
	})
}

package slots

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/storage"
)

func TestOneAccountCannotTakeAllSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for want, pool := range map[int]*Pool{8: NewForScans(), 2: New(5, storage.ErrOverloaded)} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			var err error
			for range maxScans {
				_, err = pool.Acquire(ctx, "tenant")
			}
			cancel()
			if len(pool.all) != want || !errors.Is(err, storage.ErrOverloaded) {
				t.Errorf("it holds %d slots, want %d; the last error is %v", len(pool.all), want, err)
			}
		}
	})
}

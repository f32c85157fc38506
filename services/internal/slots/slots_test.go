package slots

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestOneAccountCannotTakeAllSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slots := New()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		for range maxScans {
			_, _ = slots.Acquire(ctx, "tenant")
		}
		if len(slots.all) != maxAccountScans {
			t.Errorf("it holds %d slots", len(slots.all))
		}
	})
}

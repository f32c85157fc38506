package testhost

import (
	"path/filepath"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

func isFree(t *testing.T, dir, slot string) bool {
	f := lock(t, filepath.Join(dir, slot), syscall.LOCK_NB)
	return f != nil && f.Close() == nil
}

func TestSubtestsShareOneSlotUntilTheTestEnds(t *testing.T) {
	dir := t.TempDir()
	t.Run("holder", func(t *testing.T) {
		takeSlot(t, dir, 2)
		takeSlot(t, dir, 2)
		t.Run("subtest", func(t *testing.T) {
			takeSlot(t, dir, 2)
			if isFree(t, dir, "0") || !isFree(t, dir, "1") {
				t.Error("want exactly the first slot taken")
			}
		})
	})
	if !isFree(t, dir, "0") {
		t.Error("the slot was not released")
	}
}

func TestTakeSlotWaitsForAFreeOneButNotForever(t *testing.T) {
	for _, heldFor := range []time.Duration{time.Second, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			dir, began := t.TempDir(), time.Now()
			other := lock(t, filepath.Join(dir, "0"), 0)
			defer other.Close()
			defer time.AfterFunc(heldFor, func() { other.Close() }).Stop()
			takeSlot(t, dir, 1)
			if got, want := time.Since(began).Truncate(time.Second), min(heldFor, maxSlotWait); got != want {
				t.Errorf("waited %v for a slot that is held for %v, want %v", got, heldFor, want)
			}
		})
	}
}

package testhost

import (
	"path"
	"path/filepath"
	"runtime"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"
)

const (
	// slotsPerCPU is more than one because a cluster mostly waits for timers.
	slotsPerCPU = 2
	// maxSlotWait prevents a deadlock: all slots may belong to tests whose parallel subtests cannot
	// start, because the tests that wait here count against -parallel.
	maxSlotWait = 2 * time.Minute
)

// slotHolders has the names of this process's tests that hold a slot.
var slotHolders sync.Map

// TakeSlot waits until the machine has room for another cluster, and keeps that room until the test
// ends. A test and its subtests share one slot. Call it after t.Parallel, and before starting any
// timeout.
func TakeSlot(t testing.TB) {
	t.Helper()
	takeSlot(t, sharedDir(t, "slots"), slotsPerCPU*runtime.NumCPU())
}

func takeSlot(t testing.TB, dir string, slots int) {
	t.Helper()
	for name := t.Name(); name != "."; name = path.Dir(name) {
		if _, ok := slotHolders.Load(name); ok {
			return
		}
	}
	slotHolders.Store(t.Name(), true)
	t.Cleanup(func() { slotHolders.Delete(t.Name()) })

	// Only the head of the queue polls, so a process that frees a slot cannot jump the queue.
	queue := lock(t, filepath.Join(dir, "queue"), 0)
	defer func() { _ = queue.Close() }()
	for began := time.Now(); time.Since(began) < maxSlotWait; <-time.After(50 * time.Millisecond) {
		for i := range slots {
			if slot := lock(t, filepath.Join(dir, strconv.Itoa(i)), syscall.LOCK_NB); slot != nil {
				t.Cleanup(func() { _ = slot.Close() })
				return
			}
		}
	}
	t.Logf("no cluster slot became free in %v: continuing without one", maxSlotWait)
}

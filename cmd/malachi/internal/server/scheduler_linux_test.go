package server

import (
	"errors"
	"runtime"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

func TestTimerSlackAppliesToAllThreads(t *testing.T) {
	if err := setTimerSlack(timerSlack); errors.Is(err, syscall.ENOTSUP) {
		t.Skip("the test binary uses cgo")
	} else if err != nil {
		t.Fatal(err)
	}
	const threads = 16 // existing and new ones
	var locked, done sync.WaitGroup
	locked.Add(threads)
	for range threads {
		done.Go(func() {
			runtime.LockOSThread()
			defer runtime.UnlockOSThread()
			locked.Done()
			locked.Wait()
			if got, err := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0); got != int(timerSlack) {
				t.Errorf("a thread has a slack of %d ns: %v", got, err)
			}
		})
	}
	done.Wait()
}

package each

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
)

func TestRunCallsEachIndexOnceWithinTheLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var running atomic.Int32
		calls, proceed := make([]int, 5), make(chan struct{})
		go Run(len(calls), 3, func(i int) {
			running.Add(1)
			<-proceed
			calls[i]++
		})
		synctest.Wait()
		if running.Load() != 3 {
			t.Errorf("%d calls run at a time, want 3", running.Load())
		}
		close(proceed)
		synctest.Wait()
		if !slices.Equal(calls, []int{1, 1, 1, 1, 1}) {
			t.Errorf("calls by index: %v", calls)
		}
	})
}

func TestRunPassesAPanicToItsCaller(t *testing.T) {
	defer func() {
		if cause := fmt.Sprint(recover()); !strings.HasPrefix(cause, "bug\n") || !strings.Contains(cause, t.Name()) {
			t.Errorf("recovered %q, want the cause and its stack", cause)
		}
	}()
	Run(3, 2, func(int) { panic("bug") })
}

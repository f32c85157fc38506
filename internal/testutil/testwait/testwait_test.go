package testwait

import (
	"fmt"
	"runtime"
	"testing"
	"testing/synctest"
	"time"
)

// failure receives the message of Fatalf.
type failure chan string

func (failure) Helper() {}

func (f failure) Fatalf(format string, args ...any) {
	f <- fmt.Sprintf(format, args...)
	runtime.Goexit()
}

func TestValueReturnsTheFirstSuccess(t *testing.T) {
	tries := 0
	got := Value(t, "the third try", func() (int, error) {
		if tries++; tries < 3 {
			return 0, errFalse
		}
		return tries, nil
	})
	if got != 3 {
		t.Errorf("got %d, want 3", got)
	}
}

func TestExpiredWaitReportsTheLastError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		failed, began := make(failure), time.Now()
		go NoError(failed, "it works", func() error {
			return fmt.Errorf("failed in minute %d", time.Since(began)/time.Minute)
		})
		if got, want := <-failed, "timed out waiting 3m0s until it works: failed in minute 3"; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

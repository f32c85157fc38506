package locks

import (
	"sync"
	"testing"
)

func TestSecondReleaseDoesNotUnlockForAnotherHolder(t *testing.T) {
	var mu sync.Mutex
	lock := Acquire(&mu)
	lock.Release()
	if !mu.TryLock() {
		t.Fatal("the mutex is still locked")
	}
	lock.Release()
	if mu.TryLock() {
		t.Fatal("the mutex was unlocked twice")
	}
}

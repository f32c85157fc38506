// Package locks lets a function unlock a mutex before it returns, and also if it panics:
//
//	lock := locks.Acquire(&s.mu)
//	defer lock.Release()
//	next := s.takeNext()
//	lock.Release()
//	send(next)
package locks

import "sync"

// Lock is a locked mutex. It belongs to one goroutine, and must not be copied.
type Lock struct{ mu sync.Locker }

// Acquire locks mu. The caller must defer Release.
func Acquire(mu sync.Locker) Lock {
	mu.Lock()
	return Lock{mu}
}

// Release unlocks the mutex. Further calls do nothing.
func (l *Lock) Release() {
	if l.mu != nil {
		l.mu.Unlock()
		l.mu = nil
	}
}

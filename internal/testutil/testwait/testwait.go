// Package testwait polls in tests until a condition holds. It also works in a testing/synctest
// bubble.
//
// A wait that expires fails the test with a message that starts with "timed out waiting", which is
// how e2e/inv/invcheck tells it from a failed assertion.
package testwait

import (
	"errors"
	"time"
)

// Limit bounds every wait. It only ends a test that would hang, so it is far above what a busy
// machine needs.
const Limit = 3 * time.Minute

// T is the part of testing.TB that a wait needs.
type T interface {
	Helper()
	Fatalf(format string, args ...any)
}

var errFalse = errors.New("the condition is still false")

// Until calls done until it returns true. what states the condition, such as "the topic exists".
func Until(t T, what string, done func() bool) {
	t.Helper()
	NoError(t, what, func() error {
		if !done() {
			return errFalse
		}
		return nil
	})
}

// NoError calls try until it returns nil. If the wait expires, it reports the last error.
func NoError(t T, what string, try func() error) {
	t.Helper()
	began := time.Now()
	for err := try(); err != nil; err = try() {
		waited := time.Since(began)
		if waited > Limit {
			t.Fatalf("timed out waiting %v until %s: %v", Limit, what, err)
		}
		// A short wait ends promptly, and a long one uses little CPU.
		<-time.After(min(time.Millisecond+waited/10, 100*time.Millisecond))
	}
}

// Value calls try until it returns no error, and returns its result.
func Value[V any](t T, what string, try func() (V, error)) (v V) {
	t.Helper()
	NoError(t, what, func() (err error) {
		v, err = try()
		return err
	})
	return v
}

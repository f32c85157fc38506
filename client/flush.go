package client

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
)

// ErrRecordFailed is matched by the error of Flush and Close after a record has failed whose result
// nobody was waiting for. That error also wraps the record's own.
var ErrRecordFailed = errors.New("a record without a callback has failed")

// errFailureCleared fails a member's flush, which would otherwise commit records whose output is
// lost.
var errFailureCleared = fmt.Errorf("%w while the member held unflushed records", ErrRecordFailed)

// unobservedFailures remembers the failures that no caller or callback has received. A flush cannot
// tell whose records they were, so each of them fails all later flushes.
type unobservedFailures struct {
	mu     sync.Mutex
	first  error // since the last ClearFailure
	latest error
	total  uint64
	clears atomic.Uint64 // calls of ClearFailure that removed a failure
}

// reportUnobserved records that n records have failed unobserved.
func (c *Client) reportUnobserved(topicName string, n int, err error) {
	u := &c.unobserved
	u.mu.Lock()
	u.latest = fmt.Errorf("%w: topic %s: %w", ErrRecordFailed, topicName, err)
	u.total++
	if u.first == nil {
		u.first = u.latest
	}
	u.mu.Unlock()
	c.warnings.failedRecords.add(n, "topic", topicName, "error", err)
}

// watch returns a function that reports a failure that is uncleared now, or happens later.
func (u *unobservedFailures) watch() func() error {
	u.mu.Lock()
	defer u.mu.Unlock()
	first, total := u.first, u.total
	return func() error {
		u.mu.Lock()
		defer u.mu.Unlock()
		if first == nil && u.total != total {
			return u.latest
		}
		return first
	}
}

// Flush sends all buffered records and waits until each has a result. It fails with ErrRecordFailed
// if any record has failed whose result went to nobody: one from ProduceAsync without a callback,
// or from a Produce whose context had ended. So does every later Flush, until ClearFailure. Other
// failures go only to their callers and callbacks.
func (c *Client) Flush(ctx context.Context) error {
	failure := c.unobserved.watch()
	var waits []<-chan struct{}
	c.mu.Lock()
	for _, t := range c.topics {
		waits = append(waits, t.flush()...)
	}
	c.mu.Unlock()
	for _, done := range waits {
		select {
		case <-done:
		case <-ctx.Done():
			return fmt.Errorf("flush: %w", context.Cause(ctx))
		}
	}
	if err := failure(); err != nil {
		return fmt.Errorf("flush: %w", err)
	}
	return nil
}

// ClearFailure returns the failure that makes Flush fail, or nil, and lets later calls of Flush
// succeed. Call it once the application has dealt with the records that may be missing. A group
// member that was holding unflushed records still fails, because their output may be among those.
func (c *Client) ClearFailure() error {
	u := &c.unobserved
	u.mu.Lock()
	defer u.mu.Unlock()
	err := u.first
	u.first = nil
	if err != nil {
		u.clears.Add(1)
	}
	return err
}

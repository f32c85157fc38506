// Package pause provides cancelable sleeps, exponential backoff, a circuit breaker and a limiter
// for warnings.
package pause

import (
	"context"
	"time"
)

// For waits for d. It returns early, with the context's cause, when ctx ends.
func For(ctx context.Context, d time.Duration) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// ScanInterval returns the delay before the next periodic scan. It is at least interval, and grows
// up to maxInterval so that scans take no more than 1% of the time.
func ScanInterval(took, interval, maxInterval time.Duration) time.Duration {
	return min(max(interval, 100*took), max(interval, maxInterval))
}

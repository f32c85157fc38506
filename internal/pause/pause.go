// Package pause waits for a time or for the end of a context, whichever comes first, and says how long to wait between attempts.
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

// ScanInterval is how long to rest from a look over everything that is there, and took a time: every, or longer if the looks took more than a hundredth of the time otherwise, up to most.
func ScanInterval(took, every, most time.Duration) time.Duration {
	return min(max(every, 100*took), max(every, most))
}

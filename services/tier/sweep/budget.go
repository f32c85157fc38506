package sweep

import (
	"context"
	"errors"

	"github.com/malachilog/malachi/tiering/objectstore"
)

// A periodic sweep lists at most this many segment objects and pages of a bucket, which is 100 list
// requests, so that its cost does not grow with the history.
const (
	segmentsPerSweep = 80 * objectstore.MaxList
	pagesPerSweep    = 20 * objectstore.MaxList
)

// cursors holds where the next periodic sweep of a bucket resumes.
type cursors struct{ segments, pages cursor }

// cursor spreads a listing over several sweeps.
type cursor struct {
	limit int // keys per sweep; 0 for all
	after string
}

var errBudgetSpent = errors.New("the sweep has listed enough")

// each calls fn for the next keys with a prefix. After the last key, the next call starts over.
func (c *cursor) each(ctx context.Context, b objectstore.Bucket, prefix string, fn func(objectstore.Info) error) error {
	seen := 0
	err := objectstore.EachAfter(ctx, b, prefix, c.after, func(o objectstore.Info) error {
		if err := fn(o); err != nil {
			return err
		}
		if seen++; seen == c.limit {
			c.after = o.Key
			return errBudgetSpent
		}
		return nil
	})
	switch {
	case errors.Is(err, errBudgetSpent):
		return nil
	case err == nil:
		c.after = ""
	}
	return err
}

// isPartial reports whether a listing is in progress.
func (c *cursors) isPartial() bool { return c.segments.after != "" || c.pages.after != "" }

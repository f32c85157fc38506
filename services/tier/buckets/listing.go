package buckets

import (
	"context"
	"fmt"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/malachilog/malachi/storage"
)

// How long the result of CheckRestorable is reused.
const listedFor, unlistedFor = time.Minute, 10 * time.Second

type listingCheck struct {
	running singleflight.Group

	mu    sync.Mutex
	err   error
	until time.Time
}

// CheckRestorable returns storage.ErrUnavailable if b cannot be listed. Uploads and reads work
// without listings, but a restore does not, so the local replicas must stay.
func (bs *Buckets) CheckRestorable(ctx context.Context, b *Bucket) error {
	c := &b.listing
	_, err, _ := c.running.Do("", func() (any, error) {
		c.mu.Lock()
		err, known := c.err, time.Now().Before(c.until)
		c.mu.Unlock()
		if known {
			return nil, err
		}
		callCtx, cancel := context.WithTimeout(ctx, failFastTimeout)
		defer cancel()
		_, err = b.List(callCtx, bs.Cluster.String()+"/", "", 1)
		if ctx.Err() != nil {
			return nil, err
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		c.err, c.until = err, time.Now().Add(listedFor)
		if err != nil {
			c.until = time.Now().Add(unlistedFor)
		}
		return nil, err
	})
	if err != nil { // not wrapped: an invalid listing says nothing about the caller's request
		return fmt.Errorf("local copies stay while bucket %s cannot be listed, because a restore would fail: %w: %s",
			b.URL, storage.ErrUnavailable, err.Error())
	}
	return nil
}

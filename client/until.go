package client

import (
	"context"
	"time"
)

// findEndTimeout is how long a consumer that reads to the end looks for where that is. Without an answer it ends where nothing more comes.
const findEndTimeout = 3 * time.Second

// findEnd turns the place where the iteration ends into a cursor.
func (c *Consumer) findEnd(ctx context.Context) error {
	if !c.cfg.ExitAtEnd || c.end != "" {
		return nil
	}
	until := c.cfg.Until
	explicit := until != Start{}
	if !explicit {
		until = Latest()
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, findEndTimeout)
		defer cancel()
	}
	start, cursor, done, err := until.decode()
	if err != nil {
		return err
	}
	attempt := c.client.cfg.RequestTimeout
	if !explicit {
		attempt = min(attempt, findEndTimeout/3) // so that a second broker is asked, too
	}
	place := &Consumer{client: c.client, topic: c.topic, start: start, cursor: cursor, done: done}
	if err := place.resolveStart(ctx, attempt); err != nil && explicit {
		return err
	}
	c.end = place.cursor
	return nil
}

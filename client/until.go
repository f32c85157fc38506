package client

import (
	"context"
	"time"
)

// findEndTimeout bounds the lookup of a topic's end. After that, ExitAtEnd stops when the consumer
// has caught up.
const findEndTimeout = 3 * time.Second

// findEnd resolves the end of the iteration to a cursor.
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
		attempt = min(attempt, findEndTimeout/3) // leaves time to try another broker
	}
	place := &Consumer{client: c.client, topic: c.topic, start: start, cursor: cursor, done: done}
	if err := place.resolveStart(ctx, attempt); err != nil && explicit {
		return err
	}
	c.end = place.cursor
	return nil
}

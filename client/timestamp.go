package client

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// FindTimestamp returns the latest position that skips no record whose Time is t or later. Unlike
// At, it also works on records that were copied or sent late. Timestamps can be in any order, so
// earlier ones can follow that position: Filter.TimeFrom excludes them.
func (c *Client) FindTimestamp(ctx context.Context, topic string, t time.Time) (Start, error) {
	const op = "find timestamp"
	if err := c.discoverBrokers(ctx, topic); err != nil {
		return Start{}, err
	}
	var res *malachiv1.GetCursorResponse
	err := c.retry(ctx, op, c.cfg.RequestTimeout, func(ctx context.Context, s *server) (err error) {
		res, err = s.fetch.GetCursor(ctx, &malachiv1.GetCursorRequest{Topic: topic, Timestamp: timestamppb.New(t)})
		return err
	})
	if err != nil {
		return Start{}, err
	}
	return Cursor(res.GetCursor()), nil
}

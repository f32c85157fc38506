package client

import (
	"context"
	"fmt"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// maxLastPage is the most records that one ReadLast call returns.
const maxLastPage = 1000

// FindLast returns the positions before and after the n most recently appended records of a topic,
// or of all records if there are fewer. Use them as ConsumeConfig.From and ConsumeConfig.Until. The
// time that it takes depends on n and the number of ranges, not on the size of the topic.
func (c *Client) FindLast(ctx context.Context, topic string, n int) (from, until Start, err error) {
	if n < 1 {
		return from, until, fmt.Errorf("find the last %d records: want at least 1: %w", n, ErrInvalid)
	}
	for more := true; more; {
		req := &malachiv1.ReadLastRequest{
			Topic: topic, Count: int32(min(n, maxLastPage)), Before: from.token, MaxValueBytes: 1,
		}
		page, err := c.readLast(ctx, "find last records", req)
		if err != nil {
			return Start{}, Start{}, err
		}
		if req.GetBefore() == "" {
			until = Cursor(page.GetCursor())
		}
		from = Cursor(page.GetStartCursor())
		n -= len(page.GetRecords())
		more = n > 0 && page.GetHasOlder()
	}
	return from, until, nil
}

func (c *Client) readLast(
	ctx context.Context, op string, req *malachiv1.ReadLastRequest,
) (page *malachiv1.ReadLastResponse, err error) {
	err = c.retry(ctx, op, c.cfg.RequestTimeout, func(ctx context.Context, s *server) (err error) {
		page, err = s.fetch.ReadLast(ctx, req)
		return err
	})
	return page, err
}

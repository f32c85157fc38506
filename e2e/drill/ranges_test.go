package drill

import (
	"context"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testwait"
)

// ranges are the active ranges of the topic, the oldest first.
func (c *cluster) ranges() (out []*v1.Range) {
	c.t.Helper()
	testwait.Until(c.t, "a broker describes the topic", func() bool {
		for _, b := range c.nodes {
			ctx, cancel := context.WithTimeout(c.t.Context(), 2*time.Second)
			res, err := c.client(b).Admin().DescribeTopic(ctx, &v1.DescribeTopicRequest{Name: topic})
			cancel()
			if err == nil {
				out = slices.DeleteFunc(res.GetRanges(), func(r *v1.Range) bool {
					return r.GetState() != v1.Range_ACTIVE
				})
				return true
			}
		}
		return false
	})
	return out
}

// replace splits a range or merges two siblings. The request is idempotent, and is retried until it
// succeeds.
func (c *cluster) replace(ranges ...*v1.Range) {
	c.t.Helper()
	var last error
	defer func() {
		if c.t.Failed() {
			c.t.Logf("the last answer: %v", last)
		}
	}()
	testwait.Until(c.t, "the ranges are replaced", func() bool {
		for _, b := range c.nodes {
			ctx, cancel := context.WithTimeout(c.t.Context(), 12*time.Second)
			if admin := c.client(b).Admin(); len(ranges) == 1 {
				_, last = admin.SplitRange(ctx, &v1.SplitRangeRequest{Topic: topic, Range: ranges[0].GetId()})
			} else {
				_, last = admin.MergeRanges(ctx, &v1.MergeRangesRequest{
					Topic: topic, Ranges: []string{ranges[0].GetId(), ranges[1].GetId()},
				})
			}
			cancel()
			if last == nil {
				return true
			}
		}
		return false
	})
}

// halves are two ranges that can be merged.
func halves(all []*v1.Range) []*v1.Range {
	for i, a := range all {
		for _, b := range all[i+1:] {
			if a.GetSlice().GetDepth() == b.GetSlice().GetDepth() &&
				a.GetSlice().GetPrefix()^1 == b.GetSlice().GetPrefix() {
				return []*v1.Range{a, b}
			}
		}
	}
	return nil
}

package mirror

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/mirror/copier"
)

const (
	comparePageBytes = 1 << 20
	// maxUnmatchedKeys bounds the memory of a comparison.
	maxUnmatchedKeys = 1 << 20
)

// scanMirror visits the records of a span of committed offsets.
func (c *clusters) scanMirror(ctx context.Context, at place, span copier.Span, visit func(source.Entry)) error {
	if span.IsEmpty() {
		return nil
	}
	consumer, err := c.here.Consume(at.topic, client.ConsumeConfig{
		From: client.AtOffset(at.number, span.From), Until: client.AtOffset(at.number, span.To),
		MaxBytes: comparePageBytes, OnGap: func(client.Gap) {}, // callers allow for removed records
	})
	if err != nil {
		return err
	}
	var stored batch.Record
	for r, err := range consumer.Records(ctx) {
		if err != nil {
			return exit.Explain(c.here.Server, err)
		}
		stored = batch.Record{Key: r.Key, Value: r.Value, Tombstone: r.Tombstone, Headers: stored.Headers[:0]}
		for _, h := range r.Headers {
			stored.Headers = append(stored.Headers,
				batch.RecordHeader{Key: []byte(h.Key), Value: h.Value, Null: r.NullHeaders && h.Value == nil})
		}
		if span.From <= r.Offset && r.Offset < span.To {
			visit(source.DescribeRecord(&stored, r.Offset, max(r.Time.UnixMilli(), 0)))
		}
	}
	return nil
}

// findLast returns the mirror's last record in a span, or copier.NoMark.
func (c *clusters) findLast(ctx context.Context, at place, span copier.Span) (copier.Mark, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*session.CallTimeout)
	defer cancel()
	last := copier.NoMark
	for width := int64(2); last == copier.NoMark && !span.IsEmpty(); width = min(width, 1<<56) * 16 {
		window := copier.Span{From: max(span.From, span.To-width), To: span.To}
		if err := c.scanMirror(ctx, at, window, func(e source.Entry) { last = e.Mark }); err != nil {
			return copier.NoMark, err
		}
		span.To = window.From
	}
	return last, nil
}

// listSource returns the source's next records, and the offset after them.
func (c *clusters) listSource(
	ctx context.Context, p source.Partition, from int64, size int,
) (entries []source.Entry, next int64, err error) {
	limits := source.Limits{Bytes: size, PartitionBytes: size, Wait: longWait}
	for began := time.Now(); ctx.Err() == nil && time.Since(began) < session.CallTimeout; {
		page := &c.source.Fetch(ctx, []source.Position{{Partition: p, Offset: from}}, limits)[0]
		if page.Err != nil {
			return nil, 0, page.Err
		}
		entries, next, err = c.converters.List(page, from)
		if err != nil || next > from {
			return entries, next, err
		}
		await(ctx, nil, minRound)
	}
	return nil, 0, fmt.Errorf("the source returns nothing at offset %d: %w", from, storage.ErrUnavailable)
}

// comparison matches the records of both sides, which it gets in the order of their offsets.
type comparison struct {
	isCompacted bool
	// isWhole means that no later record exists that could have replaced a compared one.
	isWhole bool

	equal, removed, different int64
	first                     int64 // the lowest offset that differs
	// unmatched has, by key, a record that only one side has, until a later one explains that.
	unmatched  map[uint64]int64
	unverified int64
}

func (c *comparison) differ(offset int64) {
	if c.different == 0 || offset < c.first {
		c.first = offset
	}
	c.different++
}

// add takes the records of one offset. One of them may be nil.
func (c *comparison) add(theirs, ours *source.Entry) {
	e := theirs
	if e == nil {
		e = ours
	}
	if _, isReplaced := c.unmatched[e.Key]; isReplaced {
		delete(c.unmatched, e.Key)
		c.removed++
	}
	hasBoth := theirs != nil && ours != nil
	switch {
	case hasBoth && theirs.Matches(ours.Mark):
		c.equal++
	case hasBoth || !c.isCompacted:
		c.differ(e.Offset)
	case e.IsTombstone:
		c.removed++
	case len(c.unmatched) >= maxUnmatchedKeys:
		c.unverified++
	default:
		if c.unmatched == nil {
			c.unmatched = map[uint64]int64{}
		}
		c.unmatched[e.Key] = e.Offset
	}
}

// finish judges the records that no later one has explained.
func (c *comparison) finish() {
	for _, offset := range c.unmatched {
		if c.isWhole {
			c.differ(offset)
		} else {
			c.unverified++
		}
	}
	c.unmatched = nil
}

// compare reads a span from both sides.
func (c *clusters) compare(ctx context.Context, p source.Partition, span copier.Span, result *comparison) error {
	for !span.IsEmpty() {
		theirs, next, err := c.listSource(ctx, p, span.From, comparePageBytes)
		if err != nil {
			return err
		}
		window := copier.Span{From: span.From, To: min(next, span.To)}
		takeBefore := func(offset int64) {
			for ; len(theirs) > 0 && theirs[0].Offset < offset; theirs = theirs[1:] {
				result.add(&theirs[0], nil)
			}
		}
		err = c.scanMirror(ctx, place{p.Topic, p.Number}, window, func(ours source.Entry) {
			takeBefore(ours.Offset)
			if len(theirs) == 0 || theirs[0].Offset != ours.Offset {
				result.add(nil, &ours)
				return
			}
			result.add(&theirs[0], &ours)
			theirs = theirs[1:]
		})
		if err != nil {
			return err
		}
		takeBefore(window.To)
		span.From = window.To
	}
	return nil
}

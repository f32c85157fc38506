package mirror

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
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

// fetchSource fetches a partition's source at an offset, until take has found something in a page.
func (c *clusters) fetchSource(
	ctx context.Context, m *v1.Mirror, number int32, from int64, size int, take func(*source.Page) (bool, error),
) error {
	limits := source.Limits{Bytes: size, PartitionBytes: size, Wait: longWait}
	return c.retryPartition(ctx, m, number, func(p source.Partition) error {
		for began := time.Now(); ctx.Err() == nil && time.Since(began) < session.CallTimeout; {
			page := &c.source.Fetch(ctx, []source.Position{{Partition: p, Offset: from}}, limits)[0]
			if page.Err != nil {
				return page.Err
			}
			if isTaken, err := take(page); isTaken || err != nil {
				return err
			}
			await(ctx, nil, minRound)
		}
		return fmt.Errorf("the source returns nothing at offset %d: %w", from, storage.ErrUnavailable)
	})
}

// convertSource performs one fetch as a copier would.
func (c *clusters) convertSource(
	ctx context.Context, m *v1.Mirror, number int32, step copier.Step, size int,
) (converted source.Converted, _ error) {
	err := c.fetchSource(ctx, m, number, step.Offset(), size, func(page *source.Page) (bool, error) {
		converted = c.converters.Convert(page, number, step, now())
		return converted.Fetched.End > step.Offset() || converted.Refusal != nil, nil
	})
	return converted, err
}

// sides reads one partition of a mirror and of its source.
type sides interface {
	// listTheirs returns the source's next records, and the offset after them.
	listTheirs(ctx context.Context, from int64) (entries []source.Entry, next int64, _ error)
	scanOurs(ctx context.Context, span copier.Span, visit func(source.Entry)) error
	// readExtent returns the higher of the two log starts, and the source's high watermark.
	readExtent(ctx context.Context) (copier.Span, error)
}

// partitionSides implements sides.
type partitionSides struct {
	clusters *clusters
	mirror   *v1.Mirror
	at       place
	progress *progress
}

func (s partitionSides) listTheirs(ctx context.Context, from int64) (entries []source.Entry, next int64, _ error) {
	take := func(page *source.Page) (_ bool, err error) {
		entries, next, err = s.clusters.converters.List(page, from)
		return next > from, err
	}
	err := s.clusters.fetchSource(ctx, s.mirror, s.at.number, from, comparePageBytes, take)
	return entries, next, err
}

func (s partitionSides) scanOurs(ctx context.Context, span copier.Span, visit func(source.Entry)) error {
	defer s.progress.advance(span.To - span.From)
	return s.clusters.scanMirror(ctx, s.at, span, visit)
}

func (s partitionSides) readExtent(ctx context.Context) (copier.Span, error) {
	var theirs source.Bounds
	err := s.clusters.retryPartition(ctx, s.mirror, s.at.number, func(p source.Partition) error {
		theirs = s.clusters.source.ReadBounds(ctx, []source.Partition{p})[0]
		return theirs.Err
	})
	if err != nil {
		return copier.Span{}, err
	}
	found, err := s.clusters.findMirrors(ctx, []string{s.at.topic})
	if err != nil {
		return copier.Span{}, err
	}
	ours := found[0].GetPartitions()
	if int(s.at.number) >= len(ours) {
		return copier.Span{}, fmt.Errorf("the mirror has been replaced: compare again: %w", storage.ErrConflict)
	}
	return copier.Span{From: max(theirs.Start, ours[s.at.number].GetStartOffset()), To: theirs.High}, nil
}

// progress prints how far the comparison of a topic is, at most once per progressInterval. It is
// safe for concurrent use.
type progress struct {
	w           io.Writer
	mu          sync.Mutex
	topic       string
	done, total int64 // offsets
	shownAt     time.Time
}

// begin keeps the time, so that many small topics show progress too.
func (p *progress) begin(topic string, offsets int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.topic, p.done, p.total = topic, 0, offsets
}

func (p *progress) advance(offsets int64) {
	p.mu.Lock()
	p.done = min(p.done+offsets, p.total) // some offsets are read twice
	text := fmt.Sprintf("comparing topic %s: %d of %d offsets", p.topic, p.done, p.total)
	isDue := time.Since(p.shownAt) >= progressInterval
	if isDue {
		p.shownAt = time.Now()
	}
	p.mu.Unlock()
	if isDue {
		terminal.Say(p.w, "%s", text)
	}
}

// tally counts the records of a comparison.
type tally struct {
	equal, removed, unverified, different int64
	first                                 int64 // the lowest offset that differs
}

func (t *tally) differ(offset int64) {
	if t.different == 0 || offset < t.first {
		t.first = offset
	}
	t.different++
}

// removals are the reasons for which one side may lack a record.
type removals struct {
	isCompacted bool
	// hasErasures means that keys were erased in the mirror. Its metadata no longer knows which.
	hasErasures bool
}

// comparison matches the records of both sides, which it gets in the order of their offsets.
type comparison struct {
	tally
	removals
	// only, unless it is nil, has the offsets to compare, in ascending order.
	only []int64
	// unmatched has, by key, a record that only one side has, until a later one explains that.
	unmatched map[uint64]int64
}

// compare reads a span from both sides, which may delete and compact records meanwhile.
func compare(ctx context.Context, both sides, span copier.Span, r removals) (tally, error) {
	all := comparison{removals: r, unmatched: map[uint64]int64{}}
	if err := all.read(ctx, both, span); err != nil || len(all.unmatched) == 0 {
		return all.tally, err
	}
	// The extent is read afterwards, because a record that was written during the comparison can
	// have replaced a compared one too.
	extent, err := both.readExtent(ctx)
	if err != nil {
		return all.tally, err
	}
	if extent.To > span.To {
		all.unverified += int64(len(all.unmatched))
		return all.tally, nil
	}
	// A tombstone that explained a record can have left both sides before it was read. The record
	// has then left both sides too, so only those that one side still has are differences.
	suspects := slices.Sorted(maps.Values(all.unmatched))
	again := comparison{only: suspects}
	err = again.read(ctx, both, copier.Span{From: max(suspects[0], extent.From), To: suspects[len(suspects)-1] + 1})
	if err != nil {
		return all.tally, err
	}
	if again.different > 0 && (all.different == 0 || again.first < all.first) {
		all.first = again.first
	}
	all.different += again.different
	all.equal += again.equal
	all.removed += int64(len(suspects)) - again.different - again.equal
	return all.tally, nil
}

// read compares a span, without the offsets that either side deletes before they are read.
func (c *comparison) read(ctx context.Context, both sides, span copier.Span) error {
	for !span.IsEmpty() {
		before := c.tally
		next, err := c.readPage(ctx, both, span)
		// With compaction, a missing record is not a difference yet.
		mayLackDeleted := !c.isCompacted && c.different > before.different
		if err != nil || mayLackDeleted {
			extent, extentErr := both.readExtent(ctx)
			switch {
			case extentErr == nil && extent.From > span.From:
				next = extent.From
				if !c.isCompacted {
					c.tally = before
				}
			case err != nil || extentErr != nil:
				return cmp.Or(err, extentErr)
			}
		}
		span.From = next
	}
	return nil
}

// readPage compares the offsets of the source's next page, and returns the offset after them.
func (c *comparison) readPage(ctx context.Context, both sides, span copier.Span) (int64, error) {
	theirs, next, err := both.listTheirs(ctx, span.From)
	if err != nil {
		return 0, err
	}
	span.To = min(span.To, next)
	takeBefore := func(offset int64) {
		for ; len(theirs) > 0 && theirs[0].Offset < offset; theirs = theirs[1:] {
			c.add(&theirs[0], nil)
		}
	}
	err = both.scanOurs(ctx, span, func(ours source.Entry) {
		takeBefore(ours.Offset)
		if len(theirs) == 0 || theirs[0].Offset != ours.Offset {
			c.add(nil, &ours)
			return
		}
		c.add(&theirs[0], &ours)
		theirs = theirs[1:]
	})
	if err != nil {
		return 0, err
	}
	takeBefore(span.To)
	return span.To, nil
}

// add takes the records of one offset. One of them may be nil.
func (c *comparison) add(theirs, ours *source.Entry) {
	e := cmp.Or(theirs, ours)
	if _, isListed := slices.BinarySearch(c.only, e.Offset); c.only != nil && !isListed {
		return
	}
	if _, isReplaced := c.unmatched[e.Key]; isReplaced {
		delete(c.unmatched, e.Key)
		c.removed++
	}
	hasBoth := theirs != nil && ours != nil
	switch {
	case hasBoth && theirs.Matches(ours.Mark):
		c.equal++
	case ours == nil && c.hasErasures:
		c.unverified++
	case hasBoth || !c.isCompacted:
		c.differ(e.Offset)
	case e.IsTombstone:
		c.removed++
	case len(c.unmatched) >= maxUnmatchedKeys:
		c.unverified++
	default:
		c.unmatched[e.Key] = e.Offset
	}
}

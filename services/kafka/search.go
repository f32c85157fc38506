package kafka

import (
	"context"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/timeindex"
)

const (
	// searchStep is how much scan reads at once.
	searchStep  = 256 << 10
	millisecond = storage.Time(time.Millisecond)
)

// search holds what the lookups of a request share.
type search struct {
	*Call
	server  *Server
	scanned atomic.Int64
}

// findFirst answers with the first record whose timestamp is at least minTime. If there is
// none, it returns an earlier time that no record exceeds.
func (s *search) findFirst(
	ctx context.Context, l *lookup, p metadata.Partition, minTime storage.Time,
) (ceiling storage.Time, _ error) {
	ceiling = timeindex.None
	for _, r := range p {
		found, passed, err := s.searchRange(ctx, l, r, minTime)
		if err != nil || found {
			return ceiling, err
		}
		ceiling = max(ceiling, passed)
	}
	return ceiling, nil
}

// searchRange is findFirst for one range.
func (s *search) searchRange(
	ctx context.Context, l *lookup, r *metadata.Range, minTime storage.Time,
) (found bool, ceiling storage.Time, _ error) {
	query := fetch.TimeQuery{Least: minTime, Shadows: true}
	result, err := s.server.deps.Fetch.SearchRange(ctx, s.Ticket, l.topic, r, query)
	s.scanned.Add(int64(result.Scanned))
	if err == nil && result.Found {
		l.answer(r.Partition.OffsetOf(result.Passed.End.Next()), result.Time)
	}
	return result.Found, result.Passed.Max, err
}

// findHighest answers with the first record that has the highest timestamp. The second attempt
// finds it, unless the index still counts records that have been deleted.
func (s *search) findHighest(ctx context.Context, l *lookup, p metadata.Partition) error {
	for minTime := storage.Time(math.MaxInt64); ; {
		ceiling, err := s.findFirst(ctx, l, p, minTime)
		if err != nil || l.response.Offset >= 0 || minTime == timeindex.None {
			return err
		}
		if minTime = ceiling - ceiling%millisecond; minTime <= 0 { // clients see all of these as 0
			minTime = timeindex.None
		}
	}
}

// findFirstAppended is findFirst for a topic whose timestamps are its append times.
func (s *search) findFirstAppended(ctx context.Context, l *lookup, p metadata.Partition, minTime storage.Time) error {
	for _, r := range p {
		if r.Partition.Copied { // its records keep the source's timestamps
			if found, _, err := s.searchRange(ctx, l, r, minTime); err != nil || found {
				return err
			}
			continue
		}
		from, err := s.server.deps.Fetch.SeekRange(ctx, l.topic, r, minTime)
		if err != nil {
			return err
		}
		found, end := false, storage.Offset(partition.MaxOffset)
		err = s.scanRecords(ctx, l, r, from, end, func(offset int64, at storage.Time) bool {
			if found = at >= minTime; found {
				l.answer(offset, at)
			}
			return !found
		})
		if err != nil || found {
			return err
		}
	}
	return nil
}

// findLastAppended is findHighest for a topic whose timestamps are its append times.
func (s *search) findLastAppended(ctx context.Context, l *lookup, p metadata.Partition) error {
	last, err := s.server.ReadEnd(ctx, l.topic, l.response.Partition)
	newest := timeindex.None
	for _, r := range slices.Backward(p) {
		end := r.SealedEnd.Next()
		if r == p.Head() {
			end = storage.Offset(last - r.Partition.Base)
		}
		// The last offsets can be without a record. Earlier ranges can overlap in time, if they are
		// from before a conversion.
		found := false
		for span := storage.Offset(1); err == nil && end > r.FirstVisible() && !found; span *= 4 {
			from := end - min(span, end-r.FirstVisible())
			err = s.scanRecords(ctx, l, r, from, end, func(offset int64, at storage.Time) bool {
				found = true
				if at > newest {
					newest = at
					l.answer(offset, at)
				}
				return true
			})
			end = from
		}
		if found && r.Partition.Pinned {
			break
		}
	}
	if err != nil || newest == timeindex.None {
		return err
	}
	return s.findFirstAppended(ctx, l, p, newest-newest%millisecond)
}

// scanRecords is scan for single records.
func (s *search) scanRecords(
	ctx context.Context, l *lookup, r *metadata.Range, at, end storage.Offset, visit func(int64, storage.Time) bool,
) error {
	return s.scan(ctx, l, r, at, end, func(batches []pageBatch) (bool, error) {
		more := true
		err := l.visitRecords(batches, timeindex.None, func(offset int64, at storage.Time) bool {
			more = visit(offset, at)
			return more
		})
		return more, err
	})
}

// scan reads a range from an offset, a step at a time, until it has passed end or visit stops it.
func (s *search) scan(
	ctx context.Context, l *lookup, r *metadata.Range, at, end storage.Offset,
	visit func([]pageBatch) (more bool, _ error),
) error {
	ticket := s.Ticket.Temporary()
	defer ticket.ReleaseResponse()
	for at < end {
		ticket.ReleaseResponse()
		step := page{
			ticket:   ticket,
			maxBytes: searchStep,
			room:     math.MaxInt,
			base:     r.Partition.Base,
			isCopied: r.Partition.Copied,
			end:      r.Partition.OffsetOf(end),
		}
		next, _, err := s.server.deps.Fetch.ReadRange(ctx, ticket, l.topic,
			frontier.Position{Range: r.ID, Slice: r.Slice, Offset: at},
			fetch.Options{MaxBytes: searchStep, Part: fetch.Part{Uncounted: true}}, &step)
		s.scanned.Add(int64(step.decoded))
		if more, damage := visit(step.batches); !more || damage != nil {
			return damage
		}
		if err != nil || next == at {
			return err
		}
		at = next
	}
	return nil
}

func (l *lookup) showsAppendTime() bool { return l.topic.Overrides.Declared.ShowsAppendTime() }

// visitRecords visits the records whose timestamp is at least minTime, until visit returns
// false.
func (l *lookup) visitRecords(batches []pageBatch, minTime storage.Time, visit func(int64, storage.Time) bool) error {
	var d batch.Decoder
	topicShowsAppendTime := l.showsAppendTime()
	for _, b := range batches {
		showsAppendTime, latestTime := topicShowsAppendTime && !b.isCopied, b.Header.MaxTime
		if showsAppendTime {
			latestTime = b.Header.AppendTime
		}
		if latestTime < minTime {
			continue
		}
		_, _ = d.Open(b.Data) // Err reports a failure
		for r := new(batch.Record); d.Next(r); {
			if showsAppendTime {
				r.Time = d.AppendTime()
			}
			if d.Offset() >= b.from && r.Time >= minTime && !visit(b.base+int64(d.Offset()), r.Time) {
				return nil
			}
		}
		if d.Err() != nil {
			return d.Err()
		}
	}
	return nil
}

func (l *lookup) answer(offset int64, at storage.Time) {
	l.response.Offset, l.response.Timestamp = offset, max(time.Duration(at).Milliseconds(), 0)
}

package kafka

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/frontier"
	"github.com/malachilog/malachi/storage/partition"
)

const (
	// A search starts firstSlack before the wanted time. It then goes back in windows that grow by
	// slackFactor, up to maxSlack, which covers a producer that sends its local time as UTC.
	firstSlack, maxSlack, slackFactor = storage.Time(time.Second), storage.Time(24 * time.Hour), 4
	// sampleBytes is how much a lookup reads without a sign that it needs to.
	sampleBytes = 2 << 20
	// The searches of a request read searchStep bytes at a time, and stop after maxSearchBytes in
	// total or after maxSearchTime. Each makes at least one step.
	searchStep, maxSearchBytes = 256 << 10, 256 << 20
	maxSearchTime              = 3 * time.Second
)

// search holds what the lookups of a request share.
type search struct {
	*Call
	server   *Server
	began    time.Time
	maxBytes int64
	scanned  atomic.Int64
}

// hasSpent reports whether the request has used one of n parts of its bytes or time.
func (s *search) hasSpent(n int64) bool {
	return s.scanned.Load() >= s.maxBytes/n || time.Since(s.began) > maxSearchTime/time.Duration(n)
}

// searchRange looks for the first record whose timestamp is not before the lookup's. The index has
// only append times, and a producer's clock can be ahead. So it samples earlier windows, and scans
// each that a clock which it has seen could reach. At its limit it settles for an earlier record.
func (s *search) searchRange(ctx context.Context, l *lookup, r *metadata.Range) error {
	w := window{slack: firstSlack, end: storage.Offset(partition.MaxOffset)}
	for ; w.slack <= maxSlack && w.end > r.FirstVisible(); w.slack *= slackFactor {
		if w.isNeeded() {
			if err := s.searchWindow(ctx, l, r, &w); err != nil {
				return err
			}
			continue
		}
		if s.hasSpent(2) || l.showsAppendTime() {
			break
		}
		// A bucket that is slow or down must not fail the search for a recent time.
		sampling, cancel := context.WithDeadline(ctx, s.began.Add(maxSearchTime))
		err := s.searchWindow(sampling, l, r, &w)
		if cancel(); err != nil && w.isNeeded() {
			return err
		} else if err != nil {
			break
		}
	}
	return nil
}

// window is the part of a range that was appended at most slack before the wanted time, and is not
// searched yet.
type window struct {
	slack storage.Time
	end   storage.Offset
	lead  storage.Time // the most by which a timestamp was seen to be ahead of its append time
}

func (w *window) isNeeded() bool { return w.slack == firstSlack || w.lead >= w.slack/slackFactor }

// searchWindow scans or samples a window, and then moves its end back.
func (s *search) searchWindow(ctx context.Context, l *lookup, r *metadata.Range, w *window) error {
	least := storage.Time(l.millis) * storage.Time(time.Millisecond)
	from, err := s.server.deps.Fetch.SeekRange(ctx, l.topic, r, least-w.slack)
	if err != nil {
		return err
	}
	err = s.scan(ctx, l, r, from, w.end, func(batches []pageBatch) (more bool, _ error) {
		for _, b := range batches {
			w.lead = max(w.lead, l.latestTimeOf(&b.Header)-b.Header.AppendTime)
		}
		found := false
		err := l.visitRecords(batches, least, func(offset int64, at storage.Time) bool {
			l.answer(offset, at)
			found = true
			return false
		})
		if s.hasSpent(1) {
			least = math.MinInt64
		}
		return !found && (w.isNeeded() || l.scanned < sampleBytes && !s.hasSpent(2)), err
	})
	if err == nil {
		w.end = min(w.end, from)
	}
	return err
}

// findLatestTime looks for the first record with the highest timestamp, among the newest ones.
func (s *search) findLatestTime(ctx context.Context, l *lookup, p metadata.Partition) error {
	last, err := s.server.ReadEnd(ctx, l.topic, l.response.Partition)
	keepLatest := func(offset int64, at storage.Time) bool {
		millis := time.Duration(at).Milliseconds()
		if cmp.Or(cmp.Compare(millis, l.response.Timestamp), cmp.Compare(l.response.Offset, offset)) > 0 {
			l.answer(offset, at)
		}
		return true
	}
	hasEnough := func() bool { return l.response.Offset >= 0 && (l.scanned >= sampleBytes || s.hasSpent(1)) }
	for _, r := range slices.Backward(p) {
		end := r.SealedEnd.Next()
		if r == p.Head() {
			end = storage.Offset(last - r.Partition.Base)
		}
		for span := storage.Offset(1); err == nil && end > r.FirstVisible() && !hasEnough(); span *= slackFactor {
			from := end - min(span, end-r.FirstVisible())
			err = s.scan(ctx, l, r, from, end, func(batches []pageBatch) (bool, error) {
				return true, l.visitRecords(batches, math.MinInt64, keepLatest)
			})
			end = from
		}
	}
	return err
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
			end:      r.Partition.OffsetOf(end),
		}
		next, _, err := s.server.deps.Fetch.ReadRange(ctx, ticket, l.topic,
			frontier.Position{Range: r.ID, Slice: r.Slice, Offset: at},
			fetch.Options{MaxBytes: searchStep, Part: fetch.Part{Uncounted: true}}, &step)
		s.scanned.Add(int64(step.decoded))
		l.scanned += step.decoded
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

func (l *lookup) latestTimeOf(h *batch.Header) storage.Time {
	if l.showsAppendTime() {
		return h.AppendTime
	}
	return h.MaxTime
}

// visitRecords visits the records whose timestamp is at least the given one, until visit returns
// false.
func (l *lookup) visitRecords(batches []pageBatch, least storage.Time, visit func(int64, storage.Time) bool) error {
	var d batch.Decoder
	showsAppendTime := l.showsAppendTime()
	for _, b := range batches {
		if l.latestTimeOf(&b.Header) < least {
			continue
		}
		_, _ = d.Open(b.Data) // Err reports a failure
		for r := new(batch.Record); d.Next(r); {
			if showsAppendTime {
				r.Time = d.AppendTime()
			}
			if d.Offset() >= b.from && r.Time >= least && !visit(b.base+int64(d.Offset()), r.Time) {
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

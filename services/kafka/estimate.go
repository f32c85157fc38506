package kafka

import (
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// Below storage.LevelTimeIndex, searches are estimates. An exact search would need the footer of
// every earlier segment, and so the bucket, and older brokers do not serve footers.

const (
	// A search starts firstSlack before the wanted time. It then goes back in windows that grow by
	// slackFactor, up to maxSlack, which covers a producer that sends its local time as UTC.
	firstSlack, maxSlack, slackFactor = storage.Time(time.Second), storage.Time(24 * time.Hour), 4
	// sampleBytes is how much a lookup reads without a sign that it needs to.
	sampleBytes = 2 << 20
	// The estimates of a request stop after maxSearchBytes in total, or after maxSearchTime. Each
	// makes at least one step.
	maxSearchBytes, maxSearchTime = 256 << 20, 3 * time.Second
)

// hasSpent reports whether the request has used one of n parts of its bytes or time.
func (s *search) hasSpent(n int64) bool {
	return s.scanned.Load() >= s.maxBytes/n || time.Since(s.began) > maxSearchTime/time.Duration(n)
}

// estimateFirst looks for the first record whose timestamp is at least the lookup's. The index has
// only append times, and a producer's clock can be ahead. So it samples earlier windows, and scans
// each that a clock which it has seen could reach. At its limit it settles for an earlier record.
func (s *search) estimateFirst(ctx context.Context, l *lookup, r *metadata.Range) error {
	w := window{slack: firstSlack, end: storage.Offset(partition.MaxOffset)}
	for ; w.slack <= maxSlack && w.end > r.Start; w.slack *= slackFactor {
		if w.isNeeded() {
			if err := s.searchWindow(ctx, l, r, &w); err != nil {
				return err
			}
			continue
		}
		if s.hasSpent(2) {
			break
		}
		// A bucket that is slow or down must not fail the search for a recent time.
		sampling, cancel := context.WithDeadline(ctx, s.began.Add(maxSearchTime))
		err := s.searchWindow(sampling, l, r, &w)
		cancel()
		if err != nil && w.isNeeded() {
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
	minTime := storage.Time(l.millis) * millisecond
	from, err := s.server.deps.Fetch.SeekRange(ctx, l.topic, r, minTime-w.slack)
	if err != nil {
		return err
	}
	err = s.scan(ctx, l, r, from, w.end, func(batches []pageBatch) (more bool, _ error) {
		for _, b := range batches {
			w.lead = max(w.lead, b.Header.MaxTime-b.Header.AppendTime)
		}
		found := false
		err := l.visitRecords(batches, minTime, func(offset int64, at storage.Time) bool {
			l.answer(offset, at)
			found = true
			return false
		})
		if s.hasSpent(1) {
			minTime = math.MinInt64
		}
		return !found && (w.isNeeded() || (l.scanned < sampleBytes && !s.hasSpent(2))), err
	})
	if err == nil {
		w.end = min(w.end, from)
	}
	return err
}

// estimateHighest looks for the first record with the highest timestamp, among the newest ones.
func (s *search) estimateHighest(ctx context.Context, l *lookup, p metadata.Partition) error {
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
		for span := storage.Offset(1); err == nil && end > r.Start && !hasEnough(); span *= slackFactor {
			from := end - min(span, end-r.Start)
			err = s.scan(ctx, l, r, from, end, func(batches []pageBatch) (bool, error) {
				return true, l.visitRecords(batches, math.MinInt64, keepLatest)
			})
			end = from
		}
	}
	return err
}

package groups

import (
	"context"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// lagReport is the backlog after a position. The API, the CLI and the metrics
// all take their figures from it.
type lagReport struct {
	at     frontier.Frontier
	total  fetch.Backlog
	ranges map[storage.RangeID]fetch.Backlog
	// crowded is the range that has most of the records, or nil.
	crowded *v1.RangeNumber

	// Set by measureAge: the append time of the next record at each position,
	// and the earliest of them. Zero if there is no such record.
	next   map[frontier.Position]time.Time
	oldest time.Time

	// Set by noteStart: the earliest seal time of the backlog, and whether it starts in a bucket.
	sealed    time.Time
	isEvicted bool

	// Set by measureAllLags.
	inputs   lagInputs
	estimate time.Time // stands in for oldest while that is unknown
	lastRead time.Time // of the last attempt to read oldest
}

// measureLag counts the records after f, including those of later ranges.
func measureLag(t *metadata.Topic, f frontier.Frontier, ends wire.Ends) *lagReport {
	lineage := metadata.Lineage{Topic: t}
	f.Recover(lineage) // as the group does when it starts at f
	out := measureRanges(t, ends, func(r *metadata.Range) (storage.Offset, bool) {
		from := f.Bound(frontier.Position{Range: r.ID, Slice: r.Slice}, lineage)
		return from, from <= storage.MaxOffset // otherwise the group has read all of it
	})
	out.at = f
	return out
}

// measureRanges counts the records of each range for which findStart returns an offset.
func measureRanges(
	t *metadata.Topic, ends wire.Ends, findStart func(*metadata.Range) (storage.Offset, bool),
) *lagReport {
	out := &lagReport{ranges: map[storage.RangeID]fetch.Backlog{}}
	for _, r := range t.Ranges() {
		from, ok := findStart(r)
		if !ok {
			continue
		}
		b := fetch.CountBacklog(r, from, ends)
		out.ranges[r.ID] = b
		addBacklog(&out.total, b)
		if b.Records > 0 {
			out.noteStart(r, max(from, r.FirstVisible()))
		}
	}
	out.noteCrowded(t)
	return out
}

func addBacklog(sum *fetch.Backlog, b fetch.Backlog) {
	sum.Records += b.Records
	sum.Expired += b.Expired
	sum.Incomplete = sum.Incomplete || b.Incomplete
}

// measureAge returns how long the oldest record of a backlog has waited. That
// may read from a bucket.
func (s *Service) measureAge(ctx context.Context, t *metadata.Topic, lag *lagReport) (time.Duration, error) {
	if lag.total.Records > 0 {
		if err := s.readNextTimes(ctx, t, lag); err != nil {
			return 0, err
		}
	}
	return s.computeAge(lag.oldest), nil
}

// startsLike reports whether the same records are first as in an earlier report.
func (l *lagReport) startsLike(earlier *lagReport) bool {
	return slices.Equal(earlier.at.Positions, l.at.Positions) && earlier.total.Expired == l.total.Expired &&
		earlier.total.Records <= l.total.Records
}

func (s *Service) readNextTimes(ctx context.Context, t *metadata.Topic, lag *lagReport) (err error) {
	lag.next = map[frontier.Position]time.Time{}
	for _, p := range lag.at.Positions {
		at, err := s.deps.Fetch.NextAppendTime(ctx, t, frontier.Frontier{
			Topic: t.UID, Positions: []frontier.Position{p},
		})
		if err != nil {
			return err
		}
		lag.next[p] = at
		if lag.oldest.IsZero() || (!at.IsZero() && at.Before(lag.oldest)) {
			lag.oldest = at
		}
	}
	if lag.oldest.IsZero() { // the next record is in a merged range, which no position enters alone
		lag.oldest, err = s.deps.Fetch.NextAppendTime(ctx, t, lag.at)
	}
	return err
}

// computeAge is the time since t, or 0 for the zero time.
func (s *Service) computeAge(t time.Time) time.Duration {
	if t.IsZero() {
		return 0
	}
	return max(0, s.deps.Now().Sub(t))
}

// encodeLag is the API's lag: unset if a range did not respond.
func encodeLag(b fetch.Backlog) *uint64 {
	if b.Incomplete {
		return nil
	}
	return &b.Records
}

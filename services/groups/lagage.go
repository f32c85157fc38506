package groups

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	// A round starts reads for ageReadBudget, and leaves the other groups to the next round.
	ageReadBudget = 5 * time.Second
	// ageReadTimeout is generous, because an interrupted read can seal a healthy segment.
	ageReadTimeout = 20 * time.Second
	maxAgeReads    = 8
)

// noteStart records what the metadata tells about the first record of a range's backlog.
func (l *lagReport) noteStart(r *metadata.Range, from storage.Offset) {
	seg := r.SegmentAt(from)
	if seg == nil || seg.State == metadata.SegmentOpen {
		return
	}
	at := seg.SealTime
	if f := seg.Folded(); f != nil { // it can span weeks, so assume an even rate
		share := float64(from-seg.Base) / float64(seg.End.Next()-seg.Base)
		at = f.FirstSeal + storage.Time(share*float64(seg.SealTime-f.FirstSeal))
	}
	if sealed := time.Unix(0, int64(at)); l.sealed.IsZero() || sealed.Before(l.sealed) {
		l.sealed = sealed
	}
	l.isEvicted = l.isEvicted || len(seg.Replicas) == 0
}

// estimateAge dates a backlog without I/O, from the metadata and from the group's previous report,
// which may be nil.
func (l *lagReport) estimateAge(earlier *lagReport, now time.Time) {
	if l.total.Records == 0 {
		return
	}
	l.estimate = cmp.Or(l.sealed, now)
	if earlier == nil || earlier.total.Records == 0 {
		return
	}
	l.lastRead = earlier.lastRead
	if l.startsLike(earlier) {
		l.oldest = earlier.oldest
	}
	isRecent := earlier.inputs != lagInputs{} // an idle period clears them
	if isRecent && !l.isEvicted {             // the age must not dip until the read returns
		l.estimate = earlier.chooseOldest()
	}
}

// chooseOldest returns the best known append time of the oldest record, or zero without a backlog.
func (l *lagReport) chooseOldest() time.Time { return cmp.Or(l.oldest, l.estimate) }

// needsRead reports whether the oldest record should be read. Metrics never wait for a bucket.
func (l *lagReport) needsRead() bool { return l.total.Records > 0 && l.oldest.IsZero() && !l.isEvicted }

// readAges reads the oldest record of each group, starting with those that have waited longest for
// their turn. A group whose read fails keeps its estimate.
func (s *Service) readAges(ctx context.Context, groups []groupLag) {
	slices.SortStableFunc(groups, func(a, b groupLag) int { return a.report.lastRead.Compare(b.report.lastRead) })
	began := s.deps.Now()
	each.Run(len(groups), maxAgeReads, func(i int) {
		if s.deps.Now().Sub(began) > ageReadBudget {
			return
		}
		ctx, cancel := context.WithTimeout(ctx, ageReadTimeout)
		defer cancel()
		lag := groups[i].report
		lag.lastRead = began
		read := lagReport{at: lag.at}
		jobs.Try(ctx, jobs.Topic(groups[i].Topic.UID), func() {
			if s.readNextTimes(ctx, groups[i].Topic, &read) == nil {
				lag.oldest = read.oldest
				lag.estimate = time.Time{} // the backlog may turn out to hold no readable record
			}
		})
	})
}

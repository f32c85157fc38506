package backup

import (
	"context"
	"maps"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// rangeCounts holds the number of written ranges of each topic that the interval covers.
type rangeCounts struct {
	byTopic map[storage.TopicUID]int
	total   int
	// longer has the topics that need more than minInterval.
	longer map[storage.TopicUID]time.Duration
}

func (c *rangeCounts) set(uid storage.TopicUID, n int) {
	c.total += n - c.byTopic[uid]
	if n == 0 {
		delete(c.byTopic, uid)
	} else {
		c.byTopic[uid] = n
	}
}

// countCoveredRanges visits only the topics that have changed. The periodic full scan finds the
// ranges that have become idle.
func (s *Service) countCoveredRanges(ctx context.Context, scanner topics.Scanner, counts *rangeCounts) {
	changes, active := scanner.TakeDue()
	if changes.All {
		*counts = rangeCounts{byTopic: map[storage.TopicUID]int{}, longer: map[storage.TopicUID]time.Duration{}}
	}
	for _, uid := range changes.Topics { // these include the deleted ones
		counts.set(uid, 0)
		delete(counts.longer, uid)
	}
	for t := range active {
		jobs.Try(ctx, jobs.Topic(t.UID), func() {
			if !t.IsStaging() && s.isCovered(t) {
				budget := s.measureBudget(t)
				counts.set(t.UID, budget.Written)
				if needed := budget.FindShortestInterval(); needed > minInterval {
					counts.longer[t.UID] = needed
				}
			}
		})
	}
	s.coveredRanges.Store(int64(counts.total))
	s.longerIntervals.Store(new(maps.Clone(counts.longer)))
}

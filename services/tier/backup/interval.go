package backup

import (
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// The automatic interval seals at most one segment a second in the cluster, which bounds its cost.
const (
	minInterval      = 5 * time.Minute
	intervalPerRange = time.Second
	maxInterval      = time.Hour
)

func chooseInterval(ranges int) time.Duration {
	return min(max(minInterval, time.Duration(ranges)*intervalPerRange), maxInterval)
}

// Interval returns the lowest age at which segments are sealed for the backup, or 0 if none are.
func (s *Service) Interval() time.Duration {
	if s.cfg.Interval != 0 {
		return max(s.cfg.Interval, 0)
	}
	return chooseInterval(int(s.coveredRanges.Load()))
}

// IntervalOf returns the Interval of one topic. An automatic one is longer if the topic would
// otherwise run short of metadata entries, and evict records before its local retention ends.
func (s *Service) IntervalOf(t *metadata.Topic) time.Duration {
	return max(s.Interval(), s.loadLongerIntervals()[t.UID])
}

// LongestInterval returns the highest IntervalOf among all topics.
func (s *Service) LongestInterval() time.Duration {
	longest := s.Interval()
	for _, interval := range s.loadLongerIntervals() {
		longest = max(longest, interval.Round(time.Second))
	}
	return longest
}

func (s *Service) loadLongerIntervals() map[storage.TopicUID]time.Duration {
	if longer := s.longerIntervals.Load(); longer != nil && s.cfg.Interval == 0 {
		return *longer
	}
	return nil
}

// measureBudget counts a range as written only if it has sealed records recently, because an idle
// range adds neither entries nor requests. A written range seals at least once in each maxInterval.
func (s *Service) measureBudget(t *metadata.Topic) tiering.Budget {
	policy, _ := s.topics.CachedState().PolicyOf(t)
	b := tiering.Budget{
		Policy: s.topics.Policy(t), KeepSmall: s.topics.KeepSmall, SegmentMaxAge: policy.SegmentMaxAge,
		DeleteGrace: s.cfg.Grace,
	}
	for _, r := range t.Ranges() {
		if len(r.Sealed) > 0 {
			b.Ranges++
		}
		for _, seg := range r.Sealed {
			if seg.State == metadata.SegmentFolded && seg.DeleteTime() == 0 {
				b.Folded++
			}
		}
	}
	since := s.topics.Now() - storage.Time(2*maxInterval)
	for _, r := range t.Owners() {
		if last := r.LastWithData(); last != nil && last.SealTime > since {
			b.Written++
		}
	}
	return b
}

// isCovered reports whether the interval applies to a topic. Operators choose a delay or a long
// maximum age to lower the bill.
func (s *Service) isCovered(t *metadata.Topic) bool {
	tiers := s.topics.Policy(t)
	policy, _ := s.topics.CachedState().PolicyOf(t)
	return tiers.Tiering && tiers.Delay == 0 && policy.SegmentMaxAge <= maxInterval
}

// MaySeal reports whether an open segment is sealed at the Interval. It is not while its
// predecessor awaits an upload: nothing folds during an outage, so the entries would fill the
// metadata without improving the backup.
func (s *Service) MaySeal(t *metadata.Topic, id storage.SegmentID) bool {
	r := t.Range(id.Range)
	if r == nil || r.Open == nil || r.Open.ID != id || !s.isCovered(t) {
		return false
	}
	previous := r.LastWithData()
	return previous == nil || !awaitsUpload(previous)
}

func awaitsUpload(seg *metadata.Segment) bool {
	return seg.HasData() && seg.Object == nil && seg.DeleteTime() == 0
}

// findUploadedEnd returns the end below which a range needs no upload.
func findUploadedEnd(r *metadata.Range) storage.End {
	for _, seg := range r.Sealed {
		if awaitsUpload(seg) {
			return storage.EndBefore(seg.Base)
		}
	}
	return r.SealedEnd
}

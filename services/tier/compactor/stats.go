package compactor

import (
	"cmp"
	"slices"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// Stats holds the values of Counters, and the backlog of the topics that this broker coordinates.
type Stats struct {
	Passes, Failures, ReadBytes, WrittenBytes, RemovedRecords, FailedErasures int64

	Backlog *intrav1.CompactionBacklog
}

// Stats reads only the cached metadata.
func (s *Service) Stats() Stats {
	b, c := &intrav1.CompactionBacklog{}, &s.Counters
	for t := range s.topics.Led() {
		in := s.inputOf(t)
		if (t.Compaction.Attempt == 0 && !in.policy.Compaction) || t.State != metadata.TopicActive ||
			!s.topics.Leads(t.UID) {
			continue
		}
		failure, wait := s.describeDelays(t.UID)
		if failure != "" {
			b.FailingTopics, b.FailingTopic = b.FailingTopics+1, max(b.FailingTopic, t.Name)
		}
		if in.policy.Compaction {
			b.LagSeconds = max(b.LagSeconds, int64(measureLag(in).Seconds()))
		}
		isOnTime := wait != "" && s.findObstacle(t) == "" // an obstacle would keep the wait from ending
		if left := t.Compaction.Incomplete(); len(left) > 0 && !isOnTime {
			if age := int64(time.Duration(in.now - left[0].RequestTime).Seconds()); age >= b.ErasureSeconds {
				b.ErasureSeconds, b.ErasureTopic = age, t.Name
			}
		}
	}
	return Stats{
		Passes: c.Passes.Load(), Failures: c.Failures.Load(), ReadBytes: c.ReadBytes.Load(),
		WrittenBytes: c.WrittenBytes.Load(), RemovedRecords: c.RemovedRecords.Load(),
		FailedErasures: c.FailedErasures.Load(), Backlog: b,
	}
}

// measureLag returns how long a topic has had enough dirty bytes for a pass. Unlike a plan, it
// counts segments that still wait for their upload.
func measureLag(in planInput) time.Duration {
	var dirty []*metadata.Segment
	var cleanBytes, dirtyBytes uint64
	for _, r := range in.topic.Ranges() {
		cleanBytes += r.CountBytes(r.Start, r.FirstDirty())
		for _, seg := range r.Sealed {
			if seg.Base >= r.FirstDirty() {
				dirty = append(dirty, seg)
			}
		}
	}
	slices.SortFunc(dirty, func(a, b *metadata.Segment) int { return cmp.Compare(a.SealTime, b.SealTime) })
	for _, seg := range dirty {
		_, bytes, _ := seg.Remaining()
		if dirtyBytes += bytes; dirtyBytes >= max(cleanBytes, minDirtyBytes) {
			due := max(in.minAge, in.policy.Delay, in.topic.Overrides.Declared.CompactionLag())
			return max(0, time.Duration(in.now-seg.SealTime)-due)
		}
	}
	return 0
}

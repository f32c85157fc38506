package telemetry

import intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"

// Compaction summarizes a broker's compaction passes and erasures.
type Compaction struct {
	Passes, Failures, ReadBytes, WrittenBytes, RemovedRecords, FailedErasures int64

	Backlog *intrav1.CompactionBacklog
}

func (s *instrumentSet) addCompaction() {
	s.addCounter("malachi.compaction.passes", "{pass}", "Finished compaction passes, including those for erasures.",
		func(l *snapshot) uint64 { return uint64(l.compaction.Passes) })
	s.addCounter("malachi.compaction.failures", "{attempt}", "Failed attempts to compact a topic or erase a key.",
		func(l *snapshot) uint64 { return uint64(l.compaction.Failures) })
	s.addCounter("malachi.compaction.read", "By", "Bytes that compaction passes read from the bucket.",
		func(l *snapshot) uint64 { return uint64(l.compaction.ReadBytes) })
	s.addCounter("malachi.compaction.written", "By", "Bytes that compaction passes wrote to the bucket.",
		func(l *snapshot) uint64 { return uint64(l.compaction.WrittenBytes) })
	s.addCounter("malachi.compaction.removed_records", "{record}", "Records that compaction and erasures removed.",
		func(l *snapshot) uint64 { return uint64(l.compaction.RemovedRecords) })
	s.addGauge("malachi.compaction.failing_topics", "{topic}",
		"Topics for which this broker's last attempt to compact or erase has failed.",
		func(l *snapshot) int64 { return l.compaction.Backlog.GetFailingTopics() })
	s.addGauge("malachi.compaction.lag", "s",
		"Longest time for which a topic that this broker coordinates has had enough new data for a compaction pass.",
		func(l *snapshot) int64 { return l.compaction.Backlog.GetLagSeconds() })
	s.addCounter("malachi.erasure.failures", "{erasure}", "Erasures that became FAILED, and must be repeated.",
		func(l *snapshot) uint64 { return uint64(l.compaction.FailedErasures) })
	s.addGauge("malachi.erasure.oldest_incomplete", "s",
		"Age of the oldest incomplete erasure in the topics that this broker coordinates.",
		func(l *snapshot) int64 { return l.compaction.Backlog.GetErasureSeconds() })
}

// Package mirror holds the rules of mirrors that brokers and copiers share. It does no I/O.
//
// A mirror is a read-only partitioned topic whose records have the offsets of a topic in another
// cluster. Its state is a partition.Mirror, and its records are in ranges with
// partition.Range.Copied.
package mirror

import (
	"fmt"
	"strconv"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/storage"
)

// ReportGroup is the Kafka group in which a mirror keeps its copiers' reports. A group is stored
// apart from its topic, so a report neither wakes the topic's watchers nor causes a manifest. Lists
// of groups leave it out, and clients cannot change it.
const ReportGroup = "__malachi_mirror"

// SoftwareName identifies a copier to its source. A Malachi source then never substitutes a new
// topic for a deleted one of the same name. It also lists its elastic topics, with
// INVALID_TOPIC_EXCEPTION.
const SoftwareName = "malachi-mirror"

// SoftwareVersion goes with SoftwareName. A source of 0.8.0 hides its elastic topics from "1".
const SoftwareVersion = "2"

const nanosPerMilli = 1_000_000

// Report is what a copier knows of one partition of the source.
type Report struct {
	Partition int32
	SourceEnd int64
	// CaughtUp is when the source last had no committed record that the mirror lacks, by the
	// brokers' clocks.
	CaughtUp   storage.Time
	Stop       v1.MirrorReport_Stop
	StopOffset int64
	// IsFirstCopy means that the partition has never caught up.
	IsFirstCopy bool
	// HasClamped means that the mirror has other timestamps than some of the source's records.
	HasClamped bool
	// SettingsRead is when a copier last read settings of the source with which the mirror keeps no
	// less, by the brokers' clocks. Only the report of partition 0 stores it.
	SettingsRead storage.Time
}

// reportFormat takes under 64 bytes with its marks, so the reports of partition.Max partitions fit
// in one group.
const reportFormat = "caught_up=%d stop=%d at=%d"

// These words can follow reportFormat. Version 0.8.0 ignores all but firstCopyMark, which it
// expects at the end.
const settingsPrefix, clampedMark, firstCopyMark = "read=", "ts", "first"

// ToOffset returns the stored form of r.
func (r Report) ToOffset() group.Offset {
	text := fmt.Sprintf(reportFormat, r.CaughtUp/nanosPerMilli, int32(r.Stop), r.StopOffset)
	if r.Partition == 0 {
		text += fmt.Sprintf(" %s%d", settingsPrefix, r.SettingsRead/nanosPerMilli)
	}
	if r.HasClamped {
		text += " " + clampedMark
	}
	if r.IsFirstCopy {
		text += " " + firstCopyMark
	}
	return group.Offset{Partition: r.Partition, Next: r.SourceEnd, Metadata: text}
}

// FindReport returns the report of a partition from a topic's ReportGroup, which may be nil. It
// ignores a group that a client has committed to, because the times decide whether a copy goes on.
func FindReport(g *group.Group, partition int32) (_ Report, ok bool) {
	if g == nil || !g.Copied {
		return Report{}, false
	}
	stored := g.Offsets.Find(partition)
	r := Report{Partition: partition, SourceEnd: stored.Next}
	_, err := fmt.Sscanf(stored.Metadata, reportFormat, &r.CaughtUp, &r.Stop, &r.StopOffset)
	r.CaughtUp *= nanosPerMilli
	for word := range strings.FieldsSeq(stored.Metadata) {
		r.HasClamped = r.HasClamped || word == clampedMark
		r.IsFirstCopy = r.IsFirstCopy || word == firstCopyMark
		if text, ok := strings.CutPrefix(word, settingsPrefix); ok {
			r.SettingsRead = parseMillis(text)
		}
	}
	return r, err == nil
}

// parseMillis returns 0 for a malformed time, with which nothing is deleted or accepted.
func parseMillis(text string) storage.Time {
	millis, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return 0
	}
	return storage.Time(millis) * nanosPerMilli
}

// After returns r as it replaces a stored report, which another copier may have made.
func (r Report) After(previous Report, isReported bool) Report {
	r.IsFirstCopy = r.IsFirstCopy && (!isReported || previous.IsFirstCopy)
	r.HasClamped = r.HasClamped || previous.HasClamped
	r.SettingsRead = max(r.SettingsRead, previous.SettingsRead)
	return r
}

// ExplainStop returns why a partition has stopped and what to do, or "" if it has not.
func ExplainStop(topic string, partition int32, stop v1.MirrorReport_Stop, offset int64) string {
	copyAgain := fmt.Sprintf("delete the topic and run `malachi mirror recopy %s --from FILE`, or keep it with "+
		"`malachi mirror promote %[1]s --source-lost`", topic)
	acceptGap := fmt.Sprintf("to continue without them, run `malachi mirror accept-gap %s`", topic)
	switch stop {
	case v1.MirrorReport_STOP_UNSPECIFIED:
		return ""
	case v1.MirrorReport_SOURCE_REPLACED:
		return "the source has another cluster ID or topic ID: correct the copier's --from, " + copyAgain
	case v1.MirrorReport_SOURCE_DELETED:
		return fmt.Sprintf("the source has deleted the topic: delete the mirror too, or keep it with "+
			"`malachi mirror promote %s --source-lost`", topic)
	case v1.MirrorReport_SOURCE_BEHIND:
		return fmt.Sprintf("the source ends at offset %d, below the mirror, so it has lost records: %s",
			offset, copyAgain)
	case v1.MirrorReport_DIVERGED:
		return fmt.Sprintf("the source now has another record at offset %d, so it has lost records: %s",
			offset, copyAgain)
	case v1.MirrorReport_GAP:
		return fmt.Sprintf("the source has deleted records before offset %d that were not copied: %s",
			offset, acceptGap)
	case v1.MirrorReport_TOMBSTONES_MISSED:
		return "the copy has lagged for longer than the source's delete.retention.ms, and may have missed " +
			"tombstones: " + acceptGap
	case v1.MirrorReport_RECORD_REFUSED:
		return fmt.Sprintf("the record or batch at offset %d cannot be stored, as the copier's log explains: to "+
			"leave it out, run the copier once with --skip %s/%d@%[1]d", offset, topic, partition)
	case v1.MirrorReport_SOURCE_DENIED:
		return "the source does not let the copier read the topic: give its user READ and DESCRIBE_CONFIGS on it"
	}
	return fmt.Sprintf("a newer copier has stopped it (reason %d): see its log", stop)
}

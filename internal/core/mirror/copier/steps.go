package copier

import (
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/storage"
)

// Action is the kind of a Step.
type Action uint8

// The actions, with the methods that take their results.
const (
	Wait       Action = iota // for an append, SetSource or Reported
	ReadEnd                  // of the mirror: SetEnd
	ReadLast                 // the mirror's last record before From: SetLast
	ReadBounds               // of the source: SetBounds
	Fetch                    // from the source, at Offset: SetFetched
)

// Step is one read. Perform at most one at a time for each Machine.
type Step struct {
	Action Action
	// From is the first offset to copy.
	From int64
	// Check, unless it is NoMark, is an earlier record that the fetch must look for.
	Check Mark
	// Skips are as in Config.
	Skips []int64

	round uint64
}

// Offset returns where a fetch starts.
func (s Step) Offset() int64 {
	if s.Check != NoMark {
		return s.Check.Offset
	}
	return s.From
}

// Mark identifies a record.
type Mark struct {
	Offset int64
	// Digest covers the key, the value and the headers.
	Digest uint64
	// Millis is the timestamp, or NoTimestamp.
	Millis int64
}

// NoTimestamp is the timestamp of a Kafka record without one. Its copy gets the time of the copy.
const NoTimestamp = -1

// NoMark means that there is no record.
var NoMark = Mark{Offset: -1}

// Matches reports whether one record can be the copy of the other.
func (m Mark) Matches(other Mark) bool {
	hasSameTime := m.Millis == other.Millis || m.Millis == NoTimestamp || other.Millis == NoTimestamp
	return m.Offset == other.Offset && m.Digest == other.Digest && hasSameTime
}

// Span is the offsets from From to before To.
type Span struct{ From, To int64 }

// IsEmpty reports whether the span has no offset.
func (s Span) IsEmpty() bool { return s.To <= s.From }

// Bounds are a source partition's log start, last stable offset and high watermark.
type Bounds struct{ Start, Stable, High int64 }

// Stored is what the brokers know of a partition.
type Stored struct {
	End int64
	// Report is the last one. Without IsReported, it has only CaughtUp: the mirror's creation.
	Report     mirror.Report
	IsReported bool
	// HasMovedGroup means that a group has committed to the mirror.
	HasMovedGroup bool
	Accepted      mirror.Acceptance
}

// Source is what the source's metadata says about a partition.
type Source struct {
	// IsKnown is false until the topic's settings have been read.
	IsKnown bool
	// Stop is the result of Identify.
	Stop                v1.MirrorReport_Stop
	Leader, LeaderEpoch int32
	IsCompacted         bool
	// TombstoneRetention is delete.retention.ms.
	TombstoneRetention storage.Time
	// IsPurged means that the source deletes only records that their sole consumer has processed.
	IsPurged bool
}

// Identity is what a source shows under a mirror's name.
type Identity struct {
	Cluster, TopicID string
	Partitions       int // 0 if there is no such topic
	IsDenied         bool
}

// Identify returns why a partition of a mirror cannot be copied from a source, or Running.
func Identify(origin *v1.TopicMirror, found Identity, partition int32) v1.MirrorReport_Stop {
	hasBothIDs := origin.GetSourceTopicId() != "" && found.TopicID != ""
	switch {
	case found.Cluster != origin.GetSourceCluster(), hasBothIDs && found.TopicID != origin.GetSourceTopicId():
		return v1.MirrorReport_SOURCE_REPLACED
	case found.IsDenied:
		return v1.MirrorReport_SOURCE_DENIED
	case int(partition) >= found.Partitions:
		return v1.MirrorReport_SOURCE_DELETED
	}
	return Running
}

// Fetched is the result of a fetch with read_committed.
type Fetched struct {
	// Sent is when the request was sent.
	Sent storage.Time
	// IsReconnected means that the response may have come over a new connection.
	IsReconnected bool
	Bounds        Bounds
	// End is the offset after the last one that was read.
	End int64
	// Found is the record at the offset of Step.Check, and Last is the last one from Step.From on.
	// Either can be NoMark. If a marker or an aborted record has that offset, Found matches no
	// record.
	Found, Last Mark
	// IsRefused means that the record or batch at End cannot be stored.
	IsRefused bool
	// HasClamped means that a record gets another timestamp.
	HasClamped bool
}

// Package manifest encodes the metadata snapshots that make a bucket restorable on its own: topic
// manifests, cluster manifests and consumer group backups. It has its own types because it is
// layered below the metadata packages.
//
// A snapshot depends only on the state at its version, so every writer produces the same content.
// Its key includes the version and is replaced only if it is corrupt. The highest version applies.
// FORMAT.md specifies the layout. The package has no goroutines or state.
package manifest

import (
	"fmt"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/page"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// Limits of a manifest, checked on write and before allocation on read. They exceed the metadata's
// limits, so those can grow without a format change.
const (
	MaxBytes       = 64 << 20 // the whole file
	MaxRanges      = 1 << 16  // of a topic, stubs included
	MaxSegments    = 250_000  // of a topic
	MaxGroups      = 10_000   // of a version 1 file; more take a chunked one
	MaxLabels      = 256
	MaxLabelKey    = 256
	MaxLabelValue  = 4096
	MaxName        = storage.MaxTopicName // of a topic, policy or group
	MaxBucketURL   = 1024
	MaxPolicies    = 10_000
	MaxSettings    = 256 // of a policy
	MaxSettingKey  = 64
	MaxSettingText = 4096
)

// TopicState is a topic's lifecycle state.
type TopicState uint8

// Topic states. A deleted topic's final manifest, its tombstone, has TopicDeleting.
const (
	TopicActive TopicState = iota + 1
	TopicDeleting
)

// Topic is a snapshot of a topic's metadata.
type Topic struct {
	Cluster       storage.ClusterID
	UID           storage.TopicUID
	Name          string
	MetaVersion   uint64 // of the state; from 1
	State         TopicState
	CreateTime    storage.Time
	InitialRanges int
	Ranges        []Range // by (timeline, seq), stubs included
	Groups        []Group // by name
	Compaction    compaction.Topic
	Partitions    partition.Topic
	topicconfig.Settings
}

// RangeState is a range's lifecycle state.
type RangeState uint8

// The states of a range. A stub is a sealed range that has no segment left.
const (
	RangeActive RangeState = iota + 1
	RangeSealing
	RangeSealed
	RangeStub
)

// String is the state in lower case.
func (s RangeState) String() string {
	switch s {
	case RangeActive:
		return "active"
	case RangeSealing:
		return "sealing"
	case RangeSealed:
		return "sealed"
	case RangeStub:
		return "stub"
	}
	return "unknown"
}

// HasFinalEnd reports whether the range is sealed or a stub, so that its end is final.
func (s RangeState) HasFinalEnd() bool { return s == RangeSealed || s == RangeStub }

// Parent is a range that another one came from, with the slice it owned and the end at which it was
// sealed.
type Parent struct {
	Range storage.RangeID
	Slice storage.Slice
	End   storage.End
}

// Range is a range with what is left of its segments.
type Range struct {
	ID           storage.RangeID
	Slice        storage.Slice
	State        RangeState
	Parents      []Parent       // none for a first range, one after a split or a restore, two after a merge
	Start        storage.Offset // first stored offset
	Trimmed      storage.Offset // 0, or the first visible offset; it can be past SealedEnd
	ExpiredUntil storage.Time   // 0, or the seal time of the segment before Start
	SealedEnd    storage.End    // end of the sealed segments
	NextSegment  uint32
	Restored     bool // sealed by a restore; data past SealedEnd is lost
	Compaction   compaction.Range
	Partition    partition.Range
	// Segments is ordered by seq. Those entirely below Start are deleted. Only the last can be
	// open.
	Segments []Segment
}

// SegmentState is a segment's lifecycle state.
type SegmentState uint8

// The states of a segment. An abandoned one ended at its base and has no bytes anywhere.
const (
	SegmentOpen SegmentState = iota + 1
	SegmentSealed
	SegmentAbandoned
	SegmentFolded // stands for several segments: see Folded
)

// Segment is a segment's metadata.
type Segment struct {
	Seq   uint32
	State SegmentState
	Base  storage.Offset
	// End, Bytes (header and batches, no footer) and Digest are the recorded seal. The End of an
	// open one is its Base.
	End      storage.End
	Bytes    uint64
	Digest   storage.Digest
	SealTime storage.Time
	Loss     *Loss   // nil unless data was declared lost
	Attempt  uint32  // latest upload attempt, or 0
	Object   *Object // nil: none is recorded
	Folded   *Folded // set only in state SegmentFolded
	// Compacted is set for a sealed segment that a compaction pass wrote.
	Compacted *compaction.Segment
	// Unused counts the offsets without a record, in a range of a mirror.
	Unused uint64
}

// Folded describes the page of a folded entry. The entry's Seq and Base are those of its first
// segment, End is that of its last, Bytes is their sum and SealTime their maximum. HasData is false
// for it.
type Folded struct {
	page.Span
	// Bucket and Origin locate the page and the objects of its segments, as in Object.
	Bucket string
	Origin Origin
}

// LastSeq returns the seq of the last segment that the entry stands for.
func (s *Segment) LastSeq() uint32 {
	if s.Folded != nil {
		return s.Folded.Last
	}
	if s.Compacted != nil {
		return s.Compacted.Last
	}
	return s.Seq
}

// Loss records that a segment's data starting at From is lost. Bytes and Digest describe the
// remaining data.
type Loss struct {
	From   storage.Offset
	Bytes  uint64
	Digest storage.Digest
	Time   storage.Time
	// CountUnknown is set if the number of lost records is unknown.
	CountUnknown bool
}

// Object is the object that holds a segment: data and footer.
type Object struct {
	Attempt uint32 // the one in its name
	Bytes   uint64 // footer included
	Bucket  string // URL
	Time    storage.Time
	// Origin determines the key prefix. The zero value means the manifest's own cluster and topic.
	Origin Origin
}

// Origin is the cluster and topic that uploaded an object of a restored topic.
type Origin struct {
	Cluster storage.ClusterID
	Topic   storage.TopicUID
}

// IsZero reports whether o refers to the manifest's own topic.
func (o Origin) IsZero() bool { return o == Origin{} }

// Group is a consumer group's name, generation and position.
type Group struct {
	Name       string
	Generation uint64
	Frontier   frontier.Frontier
}

// Remaining returns the end, size and digest that a replica or object must have, excluding lost
// data.
func (s *Segment) Remaining() (end storage.End, dataBytes uint64, digest storage.Digest) {
	if s.Loss != nil {
		return storage.EndBefore(s.Loss.From), s.Loss.Bytes, s.Loss.Digest
	}
	return s.End, s.Bytes, s.Digest
}

// HasData reports whether the segment is sealed and has data remaining.
func (s *Segment) HasData() bool {
	end, _, _ := s.Remaining()
	return s.State == SegmentSealed && end > storage.EndBefore(s.Base)
}

// ObjectKey returns the key of segment s of range r for the given attempt and origin.
func (t *Topic) ObjectKey(r storage.RangeID, s *Segment, attempt uint32, o Origin) string {
	cluster := t.Cluster
	if !o.IsZero() {
		cluster, r.Topic = o.Cluster, o.Topic
	}
	return tiering.Name{Segment: storage.SegmentID{Range: r, Seq: s.Seq}, Base: s.Base, Attempt: attempt}.Key(cluster)
}

// PageKey returns the key of the page of a folded entry of range r.
func (t *Topic) PageKey(r storage.RangeID, f *Folded) string {
	cluster := t.Cluster
	if !f.Origin.IsZero() {
		cluster, r.Topic = f.Origin.Cluster, f.Origin.Topic
	}
	return f.Page.Key(cluster, r)
}

// Level returns the feature level that is required to store t.
func (t *Topic) Level() storage.Level {
	level := topicconfig.TopicLevel(t.Settings, &t.Compaction, t.Partitions)
	for i := range t.Ranges {
		r := &t.Ranges[i]
		level = max(level,
			storage.LevelIf(r.Trimmed > 0, storage.LevelExactTrims),
			storage.LevelIf(r.ExpiredUntil != 0, storage.LevelPartitionerChoice))
		for k := range r.Segments {
			level = max(level,
				storage.LevelIf(r.Segments[k].Folded != nil, storage.LevelFolding),
				storage.LevelIf(r.Segments[k].Compacted.HasReplacedBytes(), storage.LevelReplacedBytes))
		}
	}
	return level
}

// formatVersion returns the lowest file version that can hold t. It depends only on the content, so
// that every writer of a snapshot produces the same file.
func (t *Topic) formatVersion() uint16 { return topicVersion(t.Level()) }

// Range returns the range of this id, or nil. It looks through all of them.
func (t *Topic) Range(id storage.RangeID) *Range {
	for i := range t.Ranges {
		if t.Ranges[i].ID == id {
			return &t.Ranges[i]
		}
	}
	return nil
}

// Cluster is a snapshot of the cluster-wide metadata. It holds no secrets.
type Cluster struct {
	Cluster  storage.ClusterID
	Version  uint64 // starts at 1 and increases with each change
	Level    storage.Level
	Policies []Policy // by name
	// BuiltInFactor is as in root.State.BuiltInFactor.
	BuiltInFactor int
	// RawBytesTime is as in root.State.RawBytesTime, but 0 below storage.LevelConfluentBytes.
	RawBytesTime storage.Time
}

// Policy is a policy as it was set, by the names of its fields. A field that is not there is unset.
type Policy struct {
	Name     string
	Version  uint64
	Settings []Setting             // by key
	Held     []*intrav1.HeldChange // see root.NamedPolicy.Held
}

func (c *Cluster) formatVersion() uint16 {
	if c.RawBytesTime != 0 {
		return rawBytesVersion
	}
	if c.BuiltInFactor != 0 {
		return factorVersion
	}
	version := uint16(formatVersion)
	for _, p := range c.Policies {
		for _, change := range p.Held {
			if change.GetLimitChange() != nil {
				return limitsVersion
			}
			version = heldVersion
		}
	}
	return version
}

// Setting is a field of a policy that is set: off, or a value as the command line writes it. Zero
// is a value.
type Setting struct {
	Key  string
	Text string
	Off  bool
}

// CompareRanges orders range ids of one topic by (timeline, seq).
func CompareRanges(a, b storage.RangeID) int {
	switch {
	case a.Timeline != b.Timeline:
		return order(a.Timeline < b.Timeline)
	case a.Seq != b.Seq:
		return order(a.Seq < b.Seq)
	}
	return 0
}

func order(less bool) int {
	if less {
		return -1
	}
	return 1
}

func invalid(format string, args ...any) error {
	return fmt.Errorf("%s: %w", fmt.Sprintf(format, args...), storage.ErrInvalid)
}

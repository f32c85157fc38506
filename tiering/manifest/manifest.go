// Package manifest is what a cluster writes into its bucket so that the bucket alone is enough: for each topic snapshots of one applied state, and
// snapshots of what is cluster-wide. It has words of its own for what metadata and root record, because it stands below them; they convert.
//
// A snapshot is a function of the state at its version, so that one version has one content, whoever writes it. Its name carries the version and is
// written once; the highest one counts. FORMAT.md in this folder holds the tables. The package owns no goroutine and keeps nothing; its values are
// plain and belong to whoever made them. What Write was told is durable when it returns nil.
package manifest

import (
	"fmt"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/frontier"
	"github.com/malachilog/malachi/tiering"
)

// Bounds of a manifest. They are checked when it is written and before its parts are given memory when it is read. They lie above what metadata and
// root allow, so that those may rise without a new format.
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

// TopicState says whether a topic lives.
type TopicState uint8

// The states of a topic. The last manifest of a deleted one says so for ever.
const (
	TopicActive TopicState = iota + 1
	TopicDeleting
)

// Topic is one applied state of a topic.
type Topic struct {
	Cluster            storage.ClusterID
	UID                storage.TopicUID
	Name               string
	MetaVersion        uint64 // of the state; from 1
	State              TopicState
	CreateTime         storage.Time
	Labels             map[string]string
	DeletionProtection bool
	InitialRanges      int
	Policy             string  // it is bound to; "" is "default"
	Ranges             []Range // by (timeline, seq), stubs included
	Groups             []Group // by name
}

// RangeState says what may happen to a range.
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

// Closed reports whether the range has a recorded seal: its end is final and others have its slice.
func (s RangeState) Closed() bool { return s == RangeSealed || s == RangeStub }

// Parent is a range that another one came from, with the slice it owned and the end at which it was sealed.
type Parent struct {
	Range storage.RangeID
	Slice storage.Slice
	End   storage.End
}

// Range is a range with what is left of its segments.
type Range struct {
	ID          storage.RangeID
	Slice       storage.Slice
	State       RangeState
	Parents     []Parent       // none for a first range, one after a split or a restore, two after a merge
	Start       storage.Offset // first offset still there
	SealedEnd   storage.End    // of the closed segments
	NextSegment uint32
	Restored    bool // a restore has ended it: what lay beyond SealedEnd is lost
	// Segments by seq. Those that lie wholly below Start are deleted and were not forgotten yet; at most the last one is open.
	Segments []Segment
}

// SegmentState says what may happen to a segment.
type SegmentState uint8

// The states of a segment. An abandoned one ended at its base and has no bytes anywhere.
const (
	SegmentOpen SegmentState = iota + 1
	SegmentSealed
	SegmentAbandoned
)

// Segment is a segment as recorded.
type Segment struct {
	Seq   uint32
	State SegmentState
	Base  storage.Offset
	// End, Bytes (header and batches, no footer) and Digest are the recorded seal. The End of an open one is its Base.
	End      storage.End
	Bytes    uint64
	Digest   storage.Digest
	SealTime storage.Time
	Loss     *Loss   // what was given up; nil: nothing
	Attempt  uint32  // newest name that an upload was given; 0: none
	Object   *Object // nil: none is recorded
}

// Loss is what is lost of a segment: everything from From on. Bytes and Digest are of what remains.
type Loss struct {
	From   storage.Offset
	Bytes  uint64
	Digest storage.Digest
	Time   storage.Time
	// CountUnknown: how many records lay between From and the segment's end is not known.
	CountUnknown bool
}

// Object is the object that holds a segment: data and footer.
type Object struct {
	Attempt uint32 // the one in its name
	Bytes   uint64 // footer included
	Bucket  string // URL
	Time    storage.Time
	// Origin is whose name it bears; the zero value is the manifest's own cluster and topic.
	Origin Origin
}

// Origin is a cluster and a topic under whose names objects lie that a restored topic reads.
type Origin struct {
	Cluster storage.ClusterID
	Topic   storage.TopicUID
}

// IsZero reports whether o is the reader's own.
func (o Origin) IsZero() bool { return o == Origin{} }

// Group is where a group's reading stands.
type Group struct {
	Name       string
	Generation uint64
	Frontier   frontier.Frontier
}

// Remaining is the end, length and digest of what an object or a copy must hold: the recorded seal, less what was given up.
func (s *Segment) Remaining() (end storage.End, dataBytes uint64, digest storage.Digest) {
	if s.Loss != nil {
		return storage.EndBefore(s.Loss.From), s.Loss.Bytes, s.Loss.Digest
	}
	return s.End, s.Bytes, s.Digest
}

// HasData reports whether a closed segment has bytes that an object would hold.
func (s *Segment) HasData() bool {
	end, _, _ := s.Remaining()
	return s.State == SegmentSealed && end > storage.EndBefore(s.Base)
}

// ObjectKey is the name in its bucket of the object of segment s of a range of topic t under this attempt and origin.
func (t *Topic) ObjectKey(r storage.RangeID, s *Segment, attempt uint32, o Origin) string {
	cluster := t.Cluster
	if !o.IsZero() {
		cluster, r.Topic = o.Cluster, o.Topic
	}
	return tiering.Name{Segment: storage.SegmentID{Range: r, Seq: s.Seq}, Base: s.Base, Attempt: attempt}.Key(cluster)
}

// Range returns the range of this id, or nil. It looks through all of them.
func (t *Topic) Range(id storage.RangeID) *Range {
	for i := range t.Ranges {
		if t.Ranges[i].ID == id {
			return &t.Ranges[i]
		}
	}
	return nil
}

// Cluster is what is cluster-wide, of one state of root. No secrets.
type Cluster struct {
	Cluster  storage.ClusterID
	Version  uint64 // rises with every change of what stands here; from 1
	Level    storage.Level
	Policies []Policy // by name
}

// Policy is a policy as it was set, by the names of its fields. A field that is not there is unset.
type Policy struct {
	Name     string
	Version  uint64
	Settings []Setting // by key
}

// Setting is a field of a policy that is set: off, or a value as the command line writes it. Zero is a value.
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

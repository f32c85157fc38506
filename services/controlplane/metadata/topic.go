package metadata

import (
	"math"
	"slices"

	"github.com/malachilog/malachi/internal/core/demand"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/storage/timeindex"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// Nonce is a random 128-bit request ID that stays the same across retries.
type Nonce [16]byte

// IsZero reports whether there is no nonce.
func (n Nonce) IsZero() bool { return n == Nonce{} }

// TopicState is the lifecycle state of a topic.
type TopicState uint8

// Topic states. Deleting and importing topics can be found only by UID.
const (
	TopicActive TopicState = iota + 1
	TopicDeleting
	TopicImporting
)

// RangeState is the lifecycle state of a range.
type RangeState uint8

// The states of a range. A sealing range opens no new segment and still owns its slice; a sealed
// one has an end and children.
const (
	RangeActive RangeState = iota + 1
	RangeSealing
	RangeSealed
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
	}
	return "unknown"
}

// SegmentState is the lifecycle state of a segment.
type SegmentState uint8

// Segment states. An abandoned segment was sealed empty, and its sequence number is never reused.
// SegmentFolded marks an entry that stands for several segments: see Folded.
const (
	SegmentOpen SegmentState = iota + 1
	SegmentSealed
	SegmentAbandoned
	SegmentFolded
)

// String is the state in lower case.
func (s SegmentState) String() string {
	switch s {
	case SegmentOpen:
		return "open"
	case SegmentSealed:
		return "sealed"
	case SegmentAbandoned:
		return "abandoned"
	case SegmentFolded:
		return "folded"
	}
	return "unknown"
}

// SealReason is why a segment was sealed.
type SealReason uint8

// Seal reasons. The values are stored in Raft logs and must not change.
const (
	SealSize             SealReason = 1
	SealAge              SealReason = 2
	SealPrimaryRestarted SealReason = 3
	SealTopicDeleted     SealReason = 4
	SealDrain            SealReason = 5
	SealUnderReplicated  SealReason = 6
	SealFailedCopy       SealReason = 7
	SealSplit            SealReason = 8
	SealMerge            SealReason = 9
	SealOperator         SealReason = 10
	SealNotConfirmed     SealReason = 11
	SealPrimaryGone      SealReason = 12
	SealFenced           SealReason = 13
	SealNoQuorum         SealReason = 14
	SealFlush            SealReason = 15
	SealBalance          SealReason = 16
)

// The names match replication.Reason.
var sealReasons = [...]string{
	SealSize:             "size",
	SealAge:              "age",
	SealPrimaryRestarted: "restart",
	SealTopicDeleted:     "delete",
	SealDrain:            "drain",
	SealUnderReplicated:  "under-replicated",
	SealFailedCopy:       "failed",
	SealSplit:            "split",
	SealMerge:            "merge",
	SealOperator:         "operator",
	SealNotConfirmed:     "unconfirmed",
	SealPrimaryGone:      "primary-gone",
	SealFenced:           "fenced",
	SealNoQuorum:         "no-quorum",
	SealFlush:            "flush",
	SealBalance:          "balance",
}

// String returns the reason's name, or "" for none.
func (r SealReason) String() string {
	if int(r) < len(sealReasons) {
		return sealReasons[r]
	}
	return "unknown"
}

// Segment is the metadata of a segment. It is deeply immutable. A broker holds millions, so rarely
// used fields belong in Details.
type Segment struct {
	ID   storage.SegmentID
	Base storage.Offset // offset of its first record

	// Set once, when sealed or abandoned. End equals Base if abandoned.
	End       storage.End
	DataBytes uint64 // length of the file's header and batches, without footer
	Digest    storage.Digest
	SealTime  storage.Time

	CreateTime storage.Time // 0 if restored from a bucket
	// Replicas lists the primary first. After the seal it lists the confirmed replicas, and changes
	// through UpdateReplicas and ResolveSegment.
	Replicas []storage.BrokerID
	Object   *Object  // nil unless tiered
	details  *Details // shared and read-only; may be nil

	Attempt        uint32 // latest upload attempt, or 0
	ReplicaVersion uint32 // incremented when Replicas, Incoming or Loss changes

	State             SegmentState
	Quorum            uint8 // write quorum
	ReplicationFactor uint8 // from the policy when the segment was opened
	SealReason        SealReason
	LocalWanted       uint8 // MaxReplicas unless lowered by DropLocal; see WantedReplicas
	Uploading         bool  // the upload of Attempt may still be marked
	// BelowQuorum means that fewer than Quorum replicas had all the data at the seal. Acknowledged
	// records are unaffected, but pending ones must not be acknowledged based on End.
	BelowQuorum bool

	controls uint8 // see CountControls; one byte fits in the padding
}

// Object is the one object that holds a segment, data and footer.
type Object struct {
	Attempt   uint32
	Bytes     uint64 // footer included
	Time      storage.Time
	*Location // never nil
}

// Location says where objects are stored. It is shared and read-only.
type Location struct {
	Bucket string // URL
	// Origin is set for restored objects that still belong to another topic. This cluster never
	// deletes them.
	Origin *Origin
}

// Origin is another cluster's topic.
type Origin struct {
	Cluster storage.ClusterID
	Topic   storage.TopicUID
}

// Loss is the part of a segment that an operator declared lost: Regions, and everything starting at
// From. From is past the end if only Regions are lost. The segment's End is unchanged, so readers
// can be told the size of the gap.
type Loss struct {
	From      storage.Offset
	DataBytes uint64 // of what remains: header and batches, those in Regions included
	Digest    storage.Digest
	Time      storage.Time
	Nonce     Nonce
	Regions   []LostRegion
	// Object describes the object that existed at the time of the loss. Zero means that it matches
	// the seal.
	Object Extent
}

// Extent is the end, length and digest of a segment's data.
type Extent struct {
	End       storage.End
	DataBytes uint64
	Digest    storage.Digest
}

// At returns the lost region that contains an offset.
func (l *Loss) At(o storage.Offset) (LostRegion, bool) {
	for _, p := range l.Regions {
		if o >= p.Base && o-p.Base < storage.Offset(p.Records) {
			return p, true
		}
	}
	return LostRegion{}, false
}

// Begin adjusts o, the result of a timestamp lookup on a replica that predates the loss, to match
// the other replicas. They return the first lost region that may contain the timestamp.
func (l *Loss) Begin(at storage.Time, o storage.Offset) storage.Offset {
	o = min(o, l.From)
	for _, p := range l.Regions {
		if p.Appended >= at {
			return min(o, p.Base)
		}
	}
	return o
}

// LostRegion is a region of lost batches. Every replica holds a placeholder batch of the same
// length there, so later positions do not move.
type LostRegion struct {
	Pos      int64 // in the segment's file
	Bytes    uint32
	Base     storage.Offset
	Records  uint32
	Appended storage.Time // of the next intact batch
}

// MaxLostRegions limits the lost regions per segment.
const MaxLostRegions = 1000

// MaxLostRecords limits the offsets of one lost region, as it does those of a batch. Compacted
// segments and those of copied ranges are sparse.
func MaxLostRecords(sparse bool) uint32 {
	if sparse {
		return math.MaxInt32
	}
	return storage.MaxBatchRecords
}

func (p LostRegion) valid(sparse bool) bool {
	hasBatchSize := p.Bytes > storage.BatchHeaderBytes && p.Bytes <= storage.MaxBatchBytes
	hasBatchCount := p.Records > 0 && p.Records <= MaxLostRecords(sparse)
	fitsOffsets := p.Base <= storage.MaxOffset-storage.Offset(p.Records)
	return p.Pos > 0 && hasBatchSize && hasBatchCount && fitsOffsets
}

// validPlaces reports whether places are sorted and within the given offsets and size.
func validPlaces(places []LostRegion, base storage.Offset, end storage.End, bytes uint64, sparse bool) bool {
	pos := int64(0)
	for _, p := range places {
		if !p.valid(sparse) {
			return false
		}
		followsPrevious := p.Pos >= pos && p.Base >= base
		isInside := storage.EndAfter(p.Base, uint64(p.Records)) <= end && uint64(p.Pos)+uint64(p.Bytes) <= bytes
		if !followsPrevious || !isInside {
			return false
		}
		pos, base = p.Pos+int64(p.Bytes), p.Base+storage.Offset(p.Records)
	}
	return true
}

// Remaining returns the end, length and digest that every replica must have: the sealed data minus
// any loss.
func (s *Segment) Remaining() (end storage.End, dataBytes uint64, digest storage.Digest) {
	if l := s.Loss(); l != nil {
		return storage.EndBefore(l.From), l.DataBytes, l.Digest
	}
	return s.End, s.DataBytes, s.Digest
}

// Stored describes the segment's object. It exceeds Remaining if the object is outdated.
func (s *Segment) Stored() Extent {
	switch {
	case !s.Outdated():
		end, bytes, digest := s.Remaining()
		return Extent{end, bytes, digest}
	case s.Loss().Object != Extent{}:
		return s.Loss().Object
	}
	return Extent{s.End, s.DataBytes, s.Digest}
}

// HasData reports whether a sealed segment has any data left.
func (s *Segment) HasData() bool {
	end, _, _ := s.Remaining()
	return s.State == SegmentSealed && end > storage.EndBefore(s.Base)
}

// WantedReplicas returns the target replica count of a sealed segment: the policy's current factor,
// or fewer after eviction.
func (s *Segment) WantedReplicas(policy int) int {
	return min(int(s.LocalWanted), policy)
}

// LossKnown reports whether the number of lost records is known. It is not if replicas of an open
// segment were lost.
func (s *Segment) LossKnown() bool { return s.SealReason != SealOperator }

// Primary returns the first replica, which handles appends.
func (s *Segment) Primary() storage.BrokerID { return s.Replicas[0] }

// N is the size of the replica set.
func (s *Segment) N() int { return len(s.Replicas) }

// Parent is a range that this one came from: the parent's slice, and the end at which it was
// sealed.
type Parent struct {
	Range storage.RangeID
	Slice storage.Slice
	End   storage.End
}

// Range is the metadata of a range. It is deeply immutable.
type Range struct {
	ID      storage.RangeID
	Slice   storage.Slice
	State   RangeState
	Parents []Parent // none for an initial range, one after a split, two after a merge
	// Children are the ranges that replaced this one, by position.
	Children []storage.RangeID
	Start    storage.Offset // first stored offset, at which a segment begins
	Trimmed  storage.Offset // 0, or above Start: see TrimRange and FirstVisible
	// ExpiredUntil is the seal time of the segment before Start, in a pinned range. It is 0 if that
	// is unknown, as below storage.LevelPartitionerChoice: see BoundExpired.
	ExpiredUntil storage.Time
	// Restored means that a restore sealed the range, and any later records are lost.
	Restored bool
	// AutomaticSplits is how many levels of automatic splits lie between the range and the last one
	// that somebody asked for. Automatic merges can undo that many.
	AutomaticSplits uint8
	// NextTimeline is the timeline of a sealing range's successor. Only a cluster
	// recovery and the promotion of a mirror make sealing ranges.
	NextTimeline storage.Timeline
	// SealedEnd is the end of the sealed segments, and the base of the open or next one.
	SealedEnd storage.End
	// NextSegment is the sequence number of the next segment.
	NextSegment uint32
	// Sealed lists the sealed, abandoned and folded entries, by seq, hence by base.
	Sealed []*Segment
	// Open is the active segment, or nil.
	Open *Segment
	// Keys lists the key index runs in the bucket.
	Keys KeyRuns
	// Times bounds the timestamps of the older segments. It is derived data, so manifests omit it.
	Times timeindex.Marks
	// Compaction is the progress of compaction, and Retired says when it replaced which objects.
	Compaction compaction.Range
	Retired    compaction.Retired
	// Partition is its place in a Kafka partition.
	Partition partition.Range
	// Leader is the broker that Kafka clients get for the partition while it can lead, or 0 for the
	// one that the hash gives.
	Leader storage.BrokerID
}

// Len returns the number of entries, including open and abandoned segments.
func (r *Range) Len() int {
	n := len(r.Sealed)
	if r.Open != nil {
		n++
	}
	return n
}

// Segment returns the segment of this seq, or nil if there is none or it is folded or compacted:
// see FoldedAt and CompactedAt.
func (r *Range) Segment(seq uint32) *Segment {
	if r.Open != nil && r.Open.ID.Seq == seq {
		return r.Open
	}
	i, ok := slices.BinarySearchFunc(r.Sealed, seq, func(s *Segment, seq uint32) int {
		return cmpUint32(s.ID.Seq, seq)
	})
	if !ok || r.Sealed[i].State == SegmentFolded || r.Sealed[i].Compacted() != nil {
		return nil
	}
	return r.Sealed[i]
}

// Last returns the newest segment, or nil.
func (r *Range) Last() *Segment {
	if r.Open != nil {
		return r.Open
	}
	if len(r.Sealed) == 0 {
		return nil
	}
	return r.Sealed[len(r.Sealed)-1]
}

// SegmentAt returns the segment or folded entry that contains offset o, or nil. The open segment
// matches any offset from its base, since only its primary knows its end. It does not allocate.
func (r *Range) SegmentAt(o storage.Offset) *Segment {
	if o < r.Start {
		return nil
	}
	if r.Open != nil && o >= r.Open.Base {
		return r.Open
	}
	// Find the first segment that ends after o. Ends never decrease.
	i, _ := slices.BinarySearchFunc(r.Sealed, o, func(s *Segment, o storage.Offset) int {
		if s.End.Holds(o) {
			return 1
		}
		return -1
	})
	if i == len(r.Sealed) || r.Sealed[i].Base > o {
		return nil
	}
	return r.Sealed[i]
}

// Topic is the metadata of a topic at MetaVersion. It is deeply immutable. Its methods do not
// allocate unless noted.
type Topic struct {
	UID            storage.TopicUID
	Name           string
	Nonce          Nonce // of the creation
	CreateTime     storage.Time
	RestoreTime    storage.Time // 0 unless restored from a bucket
	CorrectedUntil storage.Time // Until of the last forward CorrectTimes
	InitialRanges  int
	MetaVersion    uint64 // starts at 1; incremented when the topic, its ranges or its segments change
	State          TopicState
	DeleteNonce    Nonce
	DeleteTime     storage.Time
	Grace          Grace // of the deletion
	Drain          Drain
	Compaction     compaction.Topic
	Partitions     partition.Topic
	MinRanges      int              // see SetMinRanges
	LastDecision   *demand.Decision // the last automatic split or merge, or nil
	// Adopts means that the cluster is copying the topic's foreign objects. It lasts until
	// EndAdoption, or until the topic is deleted and no longer draining.
	Adopts bool
	// Replaces is zero, or the unused topic that has the name of this imported one: see canReplace.
	Replaces storage.TopicUID
	topicconfig.Settings

	createdWith uint64 // hash of the settings at creation
	segments    int
	ranges      []*Range        // by (timeline, seq)
	owners      []*Range        // active and sealing, by first position; together they cover the keyspace
	updates     []appliedUpdate // the newest, oldest first
}

// appliedUpdate records the version that an UpdateTopic produced. After it is evicted, a duplicate
// fails the version check instead.
type appliedUpdate struct {
	nonce   Nonce
	version uint64
}

// Ranges returns all ranges, including sealed ones, by (timeline, seq). The slice must not be
// modified.
func (t *Topic) Ranges() []*Range { return t.ranges }

// Owners returns the active and sealing ranges by position. The slice must not be modified.
func (t *Topic) Owners() []*Range { return t.owners }

// Segments returns the number of entries in all ranges. A folded entry counts once.
func (t *Topic) Segments() int { return t.segments }

// Range returns the range of this id, or nil.
func (t *Topic) Range(id storage.RangeID) *Range {
	i, ok := t.rangeIndex(id)
	if !ok {
		return nil
	}
	return t.ranges[i]
}

func (t *Topic) rangeIndex(id storage.RangeID) (int, bool) {
	if id.Topic != t.UID {
		return 0, false
	}
	// In most topics, a range's number is its index. A wide read looks up each range several times.
	if uint64(id.Seq) < uint64(len(t.ranges)) && t.ranges[id.Seq].ID == id {
		return int(id.Seq), true
	}
	return slices.BinarySearchFunc(t.ranges, id, func(r *Range, id storage.RangeID) int {
		return compareRangeIDs(r.ID, id)
	})
}

// RangeAt returns the one range that owns position p. Every position has one; nil only for a topic
// that is no longer active.
func (t *Topic) RangeAt(p storage.Position) *Range {
	i, ok := slices.BinarySearchFunc(t.owners, p, func(r *Range, p storage.Position) int {
		switch {
		case r.Slice.Last() < p:
			return -1
		case r.Slice.First() > p:
			return 1
		}
		return 0
	})
	if !ok {
		return nil
	}
	return t.owners[i]
}

// Segment returns the segment of this id, or nil.
func (t *Topic) Segment(id storage.SegmentID) *Segment {
	r := t.Range(id.Range)
	if r == nil {
		return nil
	}
	return r.Segment(id.Seq)
}

// Head returns the open segment of a range, or nil.
func (t *Topic) Head(id storage.RangeID) *Segment {
	r := t.Range(id)
	if r == nil {
		return nil
	}
	return r.Open
}

// withRange returns the next version of t, with r replacing the range of the same ID.
func (t *Topic) withRange(r *Range) *Topic {
	next := *t
	next.MetaVersion++
	next.ranges = slices.Clone(t.ranges)
	i, ok := t.rangeIndex(r.ID)
	if !ok {
		panic("metadata: range of another topic")
	}
	old := t.ranges[i]
	next.segments += r.Len() - old.Len()
	next.ranges[i] = r
	if at := slices.Index(t.owners, old); at >= 0 && r.State == old.State && r.Slice == old.Slice {
		next.owners = slices.Clone(t.owners) // in the same order, so they need no sorting
		next.owners[at] = r
	} else {
		next.owners = ownersOf(next.ranges)
	}
	return &next
}

func ownersOf(ranges []*Range) []*Range {
	out := make([]*Range, 0, len(ranges))
	for _, r := range ranges {
		if r.State == RangeActive || r.State == RangeSealing {
			out = append(out, r)
		}
	}
	slices.SortFunc(out, func(a, b *Range) int { return comparePositions(a.Slice.First(), b.Slice.First()) })
	return out
}

func compareRangeIDs(a, b storage.RangeID) int {
	switch {
	case a.Timeline < b.Timeline:
		return -1
	case a.Timeline > b.Timeline:
		return 1
	}
	return cmpUint32(a.Seq, b.Seq)
}

func comparePositions(a, b storage.Position) int {
	switch {
	case a < b:
		return -1
	case a > b:
		return 1
	}
	return 0
}

func cmpUint32(a, b uint32) int {
	switch {
	case a < b:
		return -1
	case a > b:
		return 1
	}
	return 0
}

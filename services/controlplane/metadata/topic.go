package metadata

import (
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Nonce names one intent of a caller: 128 random bits, the same on every retry of the same intent.
type Nonce [16]byte

// IsZero reports whether there is no nonce.
func (n Nonce) IsZero() bool { return n == Nonce{} }

// TopicState says whether a topic lives.
type TopicState uint8

// The states of a topic. A deleting topic has lost its name already, and one that is being imported has none yet: both are found by uid only.
const (
	TopicActive TopicState = iota + 1
	TopicDeleting
	TopicImporting
)

// RangeState says what may happen to a range.
type RangeState uint8

// The states of a range. A sealing range opens no new segment and still owns its slice; a sealed one has an end and children.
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

// SegmentState says what may happen to a segment.
type SegmentState uint8

// The states of a segment. An abandoned segment ended at its base: it has no bytes anywhere, and its seq is never used again.
const (
	SegmentOpen SegmentState = iota + 1
	SegmentSealed
	SegmentAbandoned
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
	}
	return "unknown"
}

// SealReason says why a pass was run.
type SealReason uint8

// The reasons of a seal. The numbers stand in Raft logs and never change.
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
)

// The words are those of replication.Reason, which the log has.
var sealReasons = [...]string{
	SealSize: "size", SealAge: "age", SealPrimaryRestarted: "restart", SealTopicDeleted: "delete", SealDrain: "drain",
	SealUnderReplicated: "under-replicated", SealFailedCopy: "failed", SealSplit: "split", SealMerge: "merge", SealOperator: "operator",
	SealNotConfirmed: "unconfirmed", SealPrimaryGone: "primary-gone", SealFenced: "fenced", SealNoQuorum: "no-quorum", SealFlush: "flush",
}

// String is the reason in words; empty for none.
func (r SealReason) String() string {
	if int(r) < len(sealReasons) {
		return sealReasons[r]
	}
	return "unknown"
}

// Segment is one segment as recorded. It is immutable; whoever holds one may keep it and must not write to its slices, nor to what it points at. Its size
// counts: a broker holds millions. What only few have stands in Details.
type Segment struct {
	ID   storage.SegmentID
	Base storage.Offset // offset of its first record

	// Once sealed or abandoned (End then equals Base). Never changed again.
	End       storage.End
	DataBytes uint64 // length of the file's header and batches, without footer
	Digest    storage.Digest
	SealTime  storage.Time

	CreateTime storage.Time // 0: a restore brought it back
	// Replicas are ordered; the head is the primary. Once sealed, they are the brokers that hold a copy that counts, and these change by UpdateReplicas and
	// ResolveSegment.
	Replicas []storage.BrokerID
	Object   *Object  // where it lies in a bucket; nil: it does not
	details  *Details // shared by versions of the segment, hence written by nobody; nil: none

	Attempt        uint32 // newest name that an upload was given; 0: none
	ReplicaVersion uint32 // rises with every change of Replicas, Incoming and Loss

	State             SegmentState
	Quorum            uint8 // q of every acknowledgement and pass of this segment
	ReplicationFactor uint8 // what the policy wanted when it was opened: n and q come of it, and stay
	SealReason        SealReason
	LocalWanted       uint8 // most local copies that are wanted: MaxReplicas unless DropLocal lowered it. See WantedCopies
	Uploading         bool  // the upload of Attempt may still be marked
	// Thin: fewer copies than Quorum held all of it when it was sealed. What a quorum had acknowledged before is on as many disks as ever; what was still
	// waiting for one is in, and must not be acknowledged by this end.
	Thin bool
}

// Object is the one object that holds a segment, data and footer.
type Object struct {
	Attempt uint32
	Bytes   uint64 // footer included
	Time    storage.Time
	*Place  // never nil
}

// Place is where objects lie. Many share one: nobody may write to it.
type Place struct {
	Bucket string // URL
	// Origin is under whose names they lie, if those are not this topic's: they were restored and not copied yet, and are never deleted from here.
	Origin *Origin
}

// Origin is another cluster's topic.
type Origin struct {
	Cluster storage.ClusterID
	Topic   storage.TopicUID
}

// Loss is what an operator has given up of a segment: Places, and everything from From on, which is behind the end where only places were lost. End stays the
// recorded one, so that readers can be told how much is missing.
type Loss struct {
	From      storage.Offset
	DataBytes uint64 // of what remains: header and batches, those in Places included
	Digest    storage.Digest
	Time      storage.Time
	Nonce     Nonce
	Places    []LostPlace
	// Held is what the object holds that was there then; zero: what the seal recorded.
	Held Held
}

// Held is the end, length and digest of a segment's data.
type Held struct {
	End       storage.End
	DataBytes uint64
	Digest    storage.Digest
}

// At is the lost place over an offset.
func (l *Loss) At(o storage.Offset) (LostPlace, bool) {
	for _, p := range l.Places {
		if o >= p.Base && o-p.Base < storage.Offset(p.Records) {
			return p, true
		}
	}
	return LostPlace{}, false
}

// Begin is where to begin at a time if a copy from before the loss says o: where every copy without what is lost says, at the first lost place that may be of that time.
func (l *Loss) Begin(at storage.Time, o storage.Offset) storage.Offset {
	o = min(o, l.From)
	for _, p := range l.Places {
		if p.Appended >= at {
			return min(o, p.Base)
		}
	}
	return o
}

// LostPlace is where batches of a segment are lost. One of kind "lost" stands there in every copy, of the same length, so that nothing behind it moves.
type LostPlace struct {
	Pos      int64 // in the segment's file
	Bytes    uint32
	Base     storage.Offset
	Records  uint32
	Appended storage.Time // of the first whole batch behind it
}

// MaxLostPlaces bounds those of one segment.
const MaxLostPlaces = 1000

func (p LostPlace) valid() bool {
	return p.Pos > 0 && p.Bytes > storage.BatchHeaderBytes && p.Bytes <= storage.MaxBatchBytes && p.Records > 0 && p.Records <= storage.MaxBatchRecords &&
		p.Base <= storage.MaxOffset-storage.Offset(p.Records)
}

// validPlaces reports whether places are in order and lie in a segment from base on, before end and within bytes.
func validPlaces(places []LostPlace, base storage.Offset, end storage.End, bytes uint64) bool {
	pos := int64(0)
	for _, p := range places {
		if !p.valid() || p.Pos < pos || p.Base < base || storage.EndAfter(p.Base, uint64(p.Records)) > end || uint64(p.Pos)+uint64(p.Bytes) > bytes {
			return false
		}
		pos, base = p.Pos+int64(p.Bytes), p.Base+storage.Offset(p.Records)
	}
	return true
}

// Remaining is the end, length and digest of what every copy must hold: the recorded seal, less what was given up.
func (s *Segment) Remaining() (end storage.End, dataBytes uint64, digest storage.Digest) {
	if l := s.Loss(); l != nil {
		return storage.EndBefore(l.From), l.DataBytes, l.Digest
	}
	return s.End, s.DataBytes, s.Digest
}

// Stored is what the segment's object holds: what remains, or more if the object is outdated.
func (s *Segment) Stored() Held {
	switch {
	case !s.Outdated():
		end, bytes, digest := s.Remaining()
		return Held{end, bytes, digest}
	case s.Loss().Held != Held{}:
		return s.Loss().Held
	}
	return Held{s.End, s.DataBytes, s.Digest}
}

// HasData reports whether a closed segment has bytes that copies must hold.
func (s *Segment) HasData() bool {
	end, _, _ := s.Remaining()
	return s.State == SegmentSealed && end > storage.EndBefore(s.Base)
}

// WantedCopies is how many copies of a sealed segment are wanted where the topic's policy wants so many: as many, unless it was evicted to fewer. What
// the policy said when the segment was opened does not count any more.
func (s *Segment) WantedCopies(policy int) int {
	return min(int(s.LocalWanted), policy)
}

// LossKnown reports whether the number of records in Loss is known: not where replicas of an open segment were given up.
func (s *Segment) LossKnown() bool { return s.SealReason != SealOperator }

// Primary is the broker that appends: the head of the set.
func (s *Segment) Primary() storage.BrokerID { return s.Replicas[0] }

// N is the size of the replica set.
func (s *Segment) N() int { return len(s.Replicas) }

// Parent is a range that this one came from: the parent's slice, and the end at which it was sealed.
type Parent struct {
	Range storage.RangeID
	Slice storage.Slice
	End   storage.End
}

// Range is one range as recorded. It is immutable; whoever holds one may keep it and must not write to its slices.
type Range struct {
	ID      storage.RangeID
	Slice   storage.Slice
	State   RangeState
	Parents []Parent // none for an initial range, one after a split, two after a merge
	// Children took the range's place, by position; none while it is active.
	Children []storage.RangeID
	Start    storage.Offset // first offset still there
	// Restored: a restore has ended the range at what it could bring back. What lay beyond is lost.
	Restored bool
	// NextTimeline is the timeline of a sealing range's successor. Only a cluster
	// recovery makes sealing ranges.
	NextTimeline storage.Timeline
	// SealedEnd is the end of the closed segments: where the next segment begins, and where the open one began.
	SealedEnd storage.End
	// NextSegment is the seq that the next segment takes.
	NextSegment uint32
	// Closed are the sealed and abandoned segments, by seq, hence by base.
	Closed []*Segment
	// Open is the segment that takes the appends, or nil.
	Open *Segment
}

// Len is how many segments the range has, the open one and abandoned ones included.
func (r *Range) Len() int {
	n := len(r.Closed)
	if r.Open != nil {
		n++
	}
	return n
}

// Segment returns the segment of this seq, or nil.
func (r *Range) Segment(seq uint32) *Segment {
	if r.Open != nil && r.Open.ID.Seq == seq {
		return r.Open
	}
	i, ok := slices.BinarySearchFunc(r.Closed, seq, func(s *Segment, seq uint32) int { return cmpUint32(s.ID.Seq, seq) })
	if !ok {
		return nil
	}
	return r.Closed[i]
}

// Last returns the newest segment: the open one, or the last that was closed, or nil if the range never had one.
func (r *Range) Last() *Segment {
	if r.Open != nil {
		return r.Open
	}
	if len(r.Closed) == 0 {
		return nil
	}
	return r.Closed[len(r.Closed)-1]
}

// SegmentAt returns the segment that holds offset o: a sealed one whose [base, end) holds it, or the open one if o is not below
// its base (how far that reaches, its primary knows). Nil: below Start or beyond everything that was opened. Abandoned segments
// hold nothing. It does not allocate.
func (r *Range) SegmentAt(o storage.Offset) *Segment {
	if o < r.Start {
		return nil
	}
	if r.Open != nil && o >= r.Open.Base {
		return r.Open
	}
	// The first closed segment that ends beyond o. Ends never fall from one to the next.
	i, _ := slices.BinarySearchFunc(r.Closed, o, func(s *Segment, o storage.Offset) int {
		if s.End.Holds(o) {
			return 1
		}
		return -1
	})
	if i == len(r.Closed) || r.Closed[i].Base > o {
		return nil
	}
	return r.Closed[i]
}

// Topic is one topic as recorded at MetaVersion. It is immutable; whoever holds one may keep it and must not write to its slices
// or map. None of its methods allocates unless said.
type Topic struct {
	UID                storage.TopicUID
	Name               string
	Nonce              Nonce // of the creation
	CreateTime         storage.Time
	RestoreTime        storage.Time // when a restore brought it back; 0: it was created here
	CorrectedUntil     storage.Time // until when times were corrected for a clock that was set ahead
	Labels             map[string]string
	DeletionProtection bool
	InitialRanges      int
	Policy             string // name of the policy that it is bound to; empty: "default"
	MetaVersion        uint64 // rises with every change of the topic, its ranges or its segments; from 1
	State              TopicState
	DeleteNonce        Nonce
	DeleteTime         storage.Time

	createdWith uint64 // hash of the settings at creation
	segments    int
	ranges      []*Range        // by (timeline, seq)
	owners      []*Range        // active and sealing, by first position; together they cover the keyspace
	updates     []appliedUpdate // the newest, oldest first
}

// appliedUpdate remembers which UpdateTopic made which version. One that is remembered no more meets its expected version, which never comes back: it is refused, not
// applied twice.
type appliedUpdate struct {
	nonce   Nonce
	version uint64
}

// Ranges are all ranges, sealed ones included, by (timeline, seq). The slice is the topic's own.
func (t *Topic) Ranges() []*Range { return t.ranges }

// Owners are the ranges that own a slice of the keyspace now (active or sealing), by position. The slice is the topic's own.
func (t *Topic) Owners() []*Range { return t.owners }

// Segments is how many segments all ranges have.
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
	return slices.BinarySearchFunc(t.ranges, id, func(r *Range, id storage.RangeID) int { return compareRangeIDs(r.ID, id) })
}

// RangeAt returns the one range that owns position p. Every position has one; nil only for a topic that is no longer active.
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

// withRange returns a copy of t at the next version in which r stands in place of the range of its id. Owners are rebuilt.
func (t *Topic) withRange(r *Range) *Topic {
	next := *t
	next.MetaVersion++
	next.ranges = slices.Clone(t.ranges)
	i, ok := t.rangeIndex(r.ID)
	if !ok {
		panic("metadata: range of another topic")
	}
	next.segments += r.Len() - t.ranges[i].Len()
	next.ranges[i] = r
	next.owners = ownersOf(next.ranges)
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

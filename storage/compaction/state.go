// Package compaction decides which records a compaction pass keeps, encodes them, and defines what
// the metadata and the manifests record about passes and erasures. It does no I/O.
//
// A pass replaces consecutive uploaded segments by one compacted segment: an object of sparse
// batches that covers the same offsets. It works from a key's oldest records to its newest, and
// each replacement is correct on its own, so a pass may stop at any point.
package compaction

import (
	"crypto/sha256"
	"slices"

	"github.com/malachilog/malachi/storage"
)

const (
	// FirstAttempt is the lowest upload attempt of a compacted segment. Other segments stay below
	// it, so an object's key tells its kind.
	FirstAttempt = 1 << 31
	// MaxErasures limits the incomplete erasures of a topic.
	MaxErasures = 4096
	// RememberedErasures is the number of complete erasures that a topic lists.
	RememberedErasures = 100
)

// Topic is the compaction state of a topic. It is immutable.
type Topic struct {
	// Attempt is the last number that was given to a pass, or to a copy of a compacted segment. A
	// pass writes its objects under that number, and can change the topic only until the next one
	// is given out. It is 0 if the topic has no compaction state at all.
	Attempt uint32
	// Finished is the number of the last pass that ran to its end, or 0.
	Finished   uint32
	FinishTime storage.Time
	// Erasures have consecutive IDs, and are rewritten and completed in that order.
	Erasures []Erasure
	// Markers has the expiring markers of the rewritten erasures, oldest first.
	Markers []MarkerSet
	// Failed has the IDs of the newest erasures whose search has failed. It outlasts their entries,
	// because an erasure that is no longer listed counts as complete.
	Failed []uint64
}

// NextAttempt returns the number that follows Attempt.
func (t *Topic) NextAttempt() uint32 { return max(t.Attempt+1, FirstAttempt) }

// Incomplete returns the erasures that are not complete.
func (t *Topic) Incomplete() []Erasure {
	return t.erasuresFrom(func(e Erasure) bool { return e.CompleteTime == 0 })
}

// Pending returns the erasures whose records no pass has removed yet.
func (t *Topic) Pending() []Erasure {
	return t.erasuresFrom(func(e Erasure) bool { return !e.Rewritten })
}

// LastPurgeable returns the ID of the last erasure that is rewritten but not complete, or 0.
func (t *Topic) LastPurgeable() (id uint64) {
	for _, e := range t.Incomplete() {
		if e.Rewritten {
			id = e.ID
		}
	}
	return id
}

func (t *Topic) erasuresFrom(first func(Erasure) bool) []Erasure {
	if i := slices.IndexFunc(t.Erasures, first); i >= 0 {
		return t.Erasures[i:]
	}
	return nil
}

// NeedsLevelRequests reports whether t has any state of storage.LevelErasureRequests.
func (t *Topic) NeedsLevelRequests() bool {
	return slices.ContainsFunc(t.Erasures, Erasure.NeedsLevelRequests) ||
		slices.ContainsFunc(t.Markers, func(s MarkerSet) bool { return s.Retention != 0 })
}

// NeedsLevelScans reports whether t has any state of storage.LevelErasureScans.
func (t *Topic) NeedsLevelScans() bool {
	return len(t.Failed) > 0 || slices.ContainsFunc(t.Erasures, Erasure.NeedsLevelScans)
}

// Removals counts erased values by Erasure.Request. Its zero value is empty.
type Removals map[uint64]uint64

// Add counts values, unless the request is 0.
func (r *Removals) Add(request, values uint64) {
	if request == 0 {
		return
	}
	if *r == nil {
		*r = Removals{}
	}
	(*r)[request] += values
}

// WithRemovals returns t with the counts of a replacement added to its erasures.
func (t *Topic) WithRemovals(r Removals) Topic {
	next := *t
	next.Erasures = slices.Clone(t.Erasures)
	for i, e := range next.Erasures {
		next.Erasures[i].Removed += r[e.Request]
	}
	return next
}

// Erasure is a request to remove the records of a key that precede its erase marker. It does not
// depend on the marker, which may expire or be lost first.
type Erasure struct {
	ID  uint64
	Key KeyDigest // cleared once Rewritten is set, or the search has withdrawn the erasure
	// Timeline and RangeSeq identify the range of the marker, and Marker is its offset.
	Timeline    storage.Timeline
	RangeSeq    uint32
	Marker      storage.Offset
	MarkerState MarkerState
	RequestTime storage.Time
	// Rewritten means that no segment of the topic holds the records. Replaced files and objects do
	// until CompleteTime is set.
	Rewritten    bool
	CompleteTime storage.Time
	Remains
	// Request is a random number that the erasures of one call share, and Removed counts the values
	// that passes have removed for all of them. Both are 0 below storage.LevelErasureRequests.
	Request, Removed uint64
	// MarkerRetention applies to the marker instead of the topic's policy, unless it is 0 or
	// DefaultRetention.
	MarkerRetention storage.Time
	// Search is set in the last erasure of a call that has erased a key only as plain text. The
	// marker has that text.
	Search SearchState
	// IsAtEnd means that Marker is the offset that the range was to use next. A mirror has no
	// offset to spare for a marker.
	IsAtEnd bool
}

// NeedsLevelScans reports whether e has any field of storage.LevelErasureScans.
func (e Erasure) NeedsLevelScans() bool { return e.Search != SearchNone || e.IsAtEnd }

// Appended says where and when a broker has appended a marker or a checkpoint.
type Appended struct {
	Range  storage.RangeID
	Offset storage.Offset
	Time   storage.Time
}

// NeedsLevelRequests reports whether e has any field of storage.LevelErasureRequests.
func (e Erasure) NeedsLevelRequests() bool {
	return e.Request != 0 || e.Removed != 0 || e.MarkerRetention != 0
}

// Remains counts where the records of a complete erasure may still be.
type Remains struct {
	// KeptObjects counts objects that may hold the records but must not be deleted, because another
	// topic reads them or the metadata does not know them.
	KeptObjects uint32
	// UnreachedBuckets counts buckets that could not be searched, and that the topic does not use.
	UnreachedBuckets uint32
}

// Range returns the range of the marker.
func (e *Erasure) Range(topic storage.TopicUID) storage.RangeID {
	return storage.RangeID{Topic: topic, Timeline: e.Timeline, Seq: e.RangeSeq}
}

// KeyDigest identifies a key. Its position alone does not, because collisions are easy to make.
type KeyDigest struct {
	Position storage.Position
	Sum      [sha256.Size]byte
}

// DigestOf returns the digest of a key.
func DigestOf(key []byte) KeyDigest { return KeyDigest{storage.PositionOfKey(key), sha256.Sum256(key)} }

// Range is the compaction state of a range.
type Range struct {
	// Clean is the offset below which no record has an older one of its key, in this range or an
	// ancestor.
	Clean storage.Offset
	// Wanted is the offset up to which an operator has asked for a pass.
	Wanted storage.Offset
	// Aging marks the tombstones that wait for their retention, and Purged those that may be gone.
	Aging, Purged Mark
	// Plain is the offset below which no key names a schema. A search for encodings resumes there.
	Plain storage.Offset
}

// Mark stands for the tombstones of a range below an offset. The values that they delete were gone
// when Pass finished, at Time.
type Mark struct {
	Before storage.Offset
	Pass   uint32
	Time   storage.Time
}

// MayMissDelete reports whether a consumer at an offset may have read a value whose tombstone is
// gone. since is Topic.Finished as of the consumer's first read.
func (r *Range) MayMissDelete(at storage.Offset, since uint32) bool {
	return at < r.Purged.Before && since < r.Purged.Pass
}

// Segment describes a compacted segment. It has the seq and the base of the first segment that it
// replaces, and the seal time of the last.
type Segment struct {
	Last    uint32 // the seq of the last replaced segment
	Pass    uint32
	Records uint64
	// ReplacedBytes is what the replaced segments counted towards a size limit, if the object is
	// larger, and otherwise 0. Rewritten records carry their IDs, and that growth must not expire
	// other records (INV-F6).
	ReplacedBytes uint64
}

// HasReplacedBytes reports whether s, which may be nil, needs storage.LevelReplacedBytes.
func (s *Segment) HasReplacedBytes() bool { return s != nil && s.ReplacedBytes > 0 }

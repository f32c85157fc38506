package compaction

import (
	"math"
	"slices"
	"sort"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Pass decides which records one pass keeps. The caller adds the ranges with ancestors first, and
// scans each before adding the next. A record supersedes only those of its own range and of that
// range's ancestors: see Branch.isRelated. A Pass is not safe for concurrent use.
type Pass struct {
	newest  keyMap // the numbers ascend with the ranges and their offsets
	highest uint64 // of those numbers
	ranges  []*RangePass
	full    bool

	erased    map[KeyDigest][]marker
	positions map[storage.Position]bool // of the erased keys; saves most digests
}

type marker struct {
	in      *RangePass
	offset  storage.Offset
	request uint64
}

// NewPass returns a pass whose key map uses zeroed memory of a size that MapBytes returned. The
// salt must be random.
func NewPass(memory []byte, salt [saltBytes]byte) *Pass {
	return &Pass{
		newest: keyMap{slots: memory, salted: salt[:]},
		erased: map[KeyDigest][]marker{}, positions: map[storage.Position]bool{},
	}
}

// Full reports whether the pass can scan no more records.
func (p *Pass) Full() bool { return p.full }

// StopScanning makes the pass full.
func (p *Pass) StopScanning() { p.full = true }

// Survivor is a scanned record with a key that no other scanned record supersedes.
type Survivor struct {
	Range  *RangePass
	Offset storage.Offset
	Bytes  float64 // about what was passed to Scan
	// MayPurge is what RangePass.MayPurge returns for the record.
	MayPurge bool
}

// Survivors yields those records in no order. Classify keeps exactly them and the spared markers,
// unless it finds them erased or purged. All ranges must be scanned first.
func (p *Pass) Survivors(yield func(Survivor) bool) {
	for slot := range slices.Chunk(p.newest.slots, slotBytes) {
		n := numberIn(slot)
		if n == 0 {
			continue
		}
		r := p.findRange(n)
		if !p.newest.isSuperseded(slot, r.isRelatedTo) && !yield(Survivor{
			Range: r, Offset: r.from + storage.Offset(uint64(n)-r.firstNumber), Bytes: sizeIn(slot),
			MayPurge: slot[sumBytes-1]&tombstoneBit != 0 && !r.shadowsOnly,
		}) {
			return
		}
	}
}

// findRange returns the range of the scanned record with a number.
func (p *Pass) findRange(n uint32) *RangePass {
	return p.ranges[sort.Search(len(p.ranges), func(i int) bool { return p.ranges[i].firstNumber > uint64(n) })-1]
}

// Branch locates a range among the others that hold one of its keys. Elastic ones all descend from
// one another, but each partition can have its own records of the key.
type Branch struct {
	Slice storage.Slice
	// Conversions counts the changes between pinned and elastic ranges up to this one.
	Conversions int
	// Copied means that the range holds records of a mirror's source.
	Copied bool
}

// isRelated reports whether the records of a key in two ranges have an order, so that the later
// record supersedes the earlier.
func (b Branch) isRelated(other Branch) bool {
	if b.Copied && other.Copied {
		// A mirror adds a partition later than its source did, so the range that it splits can hold
		// newer records than the new partition (INV-B5). The first position of a range identifies
		// its partition, even after a conversion.
		return b.Slice.First() == other.Slice.First()
	}
	// The ranges must be the same, or one must descend from the other. A conversion passes through
	// a single range, and merged pinned ranges never split.
	return b.Conversions != other.Conversions || b.Slice.Overlaps(other.Slice)
}

// RangePass is the part of a Pass for one range.
type RangePass struct {
	pass        *Pass
	index       int
	branch      Branch
	firstNumber uint64 // of the offset from
	from, to    storage.Offset
	purgeBefore storage.Offset
	shadowsOnly bool
	valued      *Valued // may be nil
	expired     []storage.Offset
	spared      []storage.Offset
}

// AddRange adds a range whose scan begins at an offset. The caller may scan it only if all of its
// ancestors are clean or scanned to their ends. Tombstones below purgeBefore are removed.
func (p *Pass) AddRange(branch Branch, from, purgeBefore storage.Offset) *RangePass {
	r := &RangePass{
		pass: p, index: len(p.ranges), branch: branch, firstNumber: p.highest + 1, from: from, to: from,
		purgeBefore: purgeBefore,
	}
	p.ranges = append(p.ranges, r)
	return r
}

// KeepTombstones limits the range's purge to shadow tombstones.
func (r *RangePass) KeepTombstones() { r.shadowsOnly = true }

// KeepTombstonesOf exempts the tombstones of some keys from this pass's purge, apart from shadow
// tombstones.
func (r *RangePass) KeepTombstonesOf(valued *Valued) { r.valued = valued }

// hidesValue reports whether a read by key could return a value once a tombstone is gone.
func (r *RangePass) hidesValue(h *batch.Header, rec *batch.Record) bool {
	return r.valued != nil && !h.IsShadow() && r.valued.mayContain(rec.Key)
}

// MayPurge reports whether a record of a batch is of the kind that a purge of the range removes.
func (r *RangePass) MayPurge(h *batch.Header, rec *batch.Record) bool {
	return rec.Tombstone && rec.Key != nil && (!r.shadowsOnly || h.IsShadow())
}

// isRelatedTo reports whether the scanned record with a number is in a related range.
func (r *RangePass) isRelatedTo(n uint32) bool { return r.branch.isRelated(r.pass.findRange(n).branch) }

func (r *RangePass) numberOf(o storage.Offset) uint64 { return r.firstNumber + uint64(o-r.from) }

// Scan notes the next record of the range, and its size. It ignores offsets that are already
// scanned.
func (r *RangePass) Scan(key []byte, o storage.Offset, bytes float64) {
	p := r.pass
	if o < r.to || p.full {
		return
	}
	r.to = o
	// If the record does not fit in the key map, the scan ends before it. It must not count as
	// scanned, because the range would then be marked clean although older records of its key
	// remain.
	if n := r.numberOf(o); key != nil && (n > math.MaxUint32 || !p.newest.put(key, uint32(n), bytes, r.isRelatedTo)) {
		p.full = true
		return
	}
	p.highest = r.numberOf(o)
	r.to++
}

// NoteTombstone says that a record that was passed to Scan is a tombstone.
func (r *RangePass) NoteTombstone(key []byte, o storage.Offset) {
	if key != nil && r.from <= o && o < r.to {
		r.pass.newest.markTombstone(key, uint32(r.numberOf(o)))
	}
}

// hasValueElsewhere reports whether a key's last scanned record in another partition is a value.
func (r *RangePass) hasValueElsewhere(key []byte) bool {
	return r.pass.newest.containsValue(key, func(n uint32) bool { return !r.isRelatedTo(n) })
}

// SkipTo notes that the range has no further records before an offset.
func (r *RangePass) SkipTo(o storage.Offset) {
	if !r.pass.full {
		r.to = max(r.to, o)
	}
}

// Scanned returns the offset at which the scan has stopped. It becomes Range.Clean if the pass
// finishes.
func (r *RangePass) Scanned() storage.Offset { return r.to }

// Erase removes the records of an erasure's key that precede its marker, which is in the range.
func (r *RangePass) Erase(e Erasure) {
	r.pass.erased[e.Key] = append(r.pass.erased[e.Key], marker{r, e.Marker, e.Request})
	r.pass.positions[e.Key.Position] = true
}

// FindRequest returns the Request of the first erasure that removes a record, or 0.
func (r *RangePass) FindRequest(key []byte, o storage.Offset) uint64 {
	for _, m := range r.pass.erased[DigestOf(key)] {
		if r.precedes(o, m) {
			return m.request
		}
	}
	return 0
}

// RemoveMarkers removes the erase markers at some ascending offsets of the range.
func (r *RangePass) RemoveMarkers(offsets []storage.Offset) { r.expired = offsets }

// SpareMarkers keeps later records from superseding the erase markers at some ascending offsets. A
// later record does not tell a consumer to delete its copies of the earlier ones.
func (r *RangePass) SpareMarkers(offsets []storage.Offset) { r.spared = offsets }

func (r *RangePass) isSpared(o storage.Offset) bool {
	_, found := slices.BinarySearch(r.spared, o)
	return found
}

func (r *RangePass) isExpired(o storage.Offset) bool {
	_, found := slices.BinarySearch(r.expired, o)
	return found
}

func (r *RangePass) precedes(o storage.Offset, m marker) bool {
	return (r.index < m.in.index && r.branch.isRelated(m.in.branch)) || (r == m.in && o < m.offset)
}

// Verdict says whether a record is kept, or why it is removed.
type Verdict uint8

// The verdicts.
const (
	Keep       Verdict = iota
	Superseded         // its key has a later record
	Erased
	Purged  // it is a tombstone whose retention has passed
	Expired // it is an erase marker whose retention has passed
)

// Classify returns the verdict on a record of the range. All ranges must be scanned first.
func (r *RangePass) Classify(h *batch.Header, rec *batch.Record, o storage.Offset) Verdict {
	switch {
	case rec.Key == nil:
		return Keep
	case r.isErased(rec.Key, o):
		// An erasure does not depend on the scan, so it also removes records that were not scanned.
		return Erased
	case rec.Tombstone && r.isExpired(o):
		// The check uses Tombstone, because a marker with headers lacks the flag Erase.
		return Expired
	case o >= r.to:
		// The scan stopped before this record, so the key map cannot tell whether it is the newest.
		return Keep
	case h.IsShadow() && r.hasValueElsewhere(rec.Key):
		// The key has a value in another partition. A Kafka consumer could read this shadow
		// tombstone after that value, and would then delete the key.
		return Superseded
	}
	// A record below r.from is clean, and has no number. It is older than every scanned record of
	// its key, because the ancestors of its range are clean as well.
	isClean := o < r.from
	supersedes := func(n uint32) bool { return (isClean || r.numberOf(o) < uint64(n)) && r.isRelatedTo(n) }
	if r.pass.newest.contains(rec.Key, supersedes) && !(rec.Tombstone && r.isSpared(o)) {
		return Superseded
	}
	// A tombstone must outlive the values that it deletes. Below purgeBefore, an earlier pass has
	// removed those values, so this pass can stop anywhere without bringing a value back (INV-K3).
	if r.MayPurge(h, rec) && o < r.purgeBefore && !r.hidesValue(h, rec) {
		return Purged
	}
	return Keep
}

func (r *RangePass) isErased(key []byte, o storage.Offset) bool {
	if len(r.pass.erased) == 0 || !r.pass.positions[storage.PositionOfKey(key)] {
		return false
	}
	return slices.ContainsFunc(r.pass.erased[DigestOf(key)], func(m marker) bool { return r.precedes(o, m) })
}

// Package model says what a user may expect of a cluster, according to the manual. It knows topics,
// settings and records, but no ranges or segments, and imports nothing of the product.
//
// The caller reports each request that has succeeded, and what each reader has returned. A Cluster
// is not safe for concurrent use.
package model

import (
	"fmt"
	"slices"
	"time"
)

// Violation is a result that the manual rules out.
type Violation struct {
	// Kind is one word. Runs that fail with the same kind count as the same failure.
	Kind string
	Text string
}

func (v *Violation) Error() string { return v.Kind + ": " + v.Text }

// Violate returns a *Violation.
func Violate(kind, format string, args ...any) error {
	return &Violation{kind, fmt.Sprintf(format, args...)}
}

// Cluster is the state that users can observe.
type Cluster struct {
	Policies map[string]Policy
	Topics   []*Topic
	Registry Registry
	// MarkerAge is the age from which an erase marker can expire, if its policy has a TombstoneAge.
	MarkerAge time.Duration

	now     func() time.Time
	written int
}

// New returns an empty cluster.
func New(now func() time.Time) *Cluster {
	return &Cluster{Policies: map[string]Policy{"default": {}}, MarkerAge: 7 * 24 * time.Hour, now: now}
}

// Topic is one topic, from its creation to its deletion.
type Topic struct {
	Name, Policy string
	Overrides    Overrides
	Protected    bool
	// CompactionLag is the age from which a record supersedes others.
	CompactionLag time.Duration
	// Partitions is 0 for an elastic topic. Murmur2 means that it has the partitioner of the Kafka
	// producers. Change both with SetLayout.
	Partitions int
	Murmur2    bool
	// Transactional means that a transaction has written to it.
	Transactional bool
	// Conversions counts the changes between elastic and partitioned.
	Conversions int

	cluster   *Cluster
	records   []*Record
	holds     []hold
	former    Keeps // the inherited limits that are held until a confirmation, or 0
	layout    int   // counts the calls of SetLayout
	keysMoved bool  // since it became partitioned
	positions map[Reader]position
	received  map[Reader]position // since its creation, with redelivery allowed
	offsets   map[Place]int       // the record IDs that Kafka clients have seen
	floor     int64               // above the offsets of the deleted topics with its name
	damaged   bool                // a disaster may have left holes in it
	cut       bool                // a trim has removed offsets, with or without records
	owesLoss  bool                // the cursor has passed a lost record, and has not had a gap since
	leftOut   []*Record           // by a recovery, although a survivor has them
}

// Place is the location of a record for Kafka clients.
type Place struct {
	Partition int32
	Offset    int64
}

// Route is how a writer chooses a partition. A value from 0 up names one.
type Route int32

const (
	// Native follows the topic's partitioner.
	Native Route = -1 - iota
	// Murmur2 is the choice of a Kafka producer.
	Murmur2
	xxhash
)

// fate says whether readers return a record. It only ever advances, except in a restore.
type fate int

const (
	must fate = iota // nothing permits its removal
	may              // a request or a setting permits it
	gone             // it was refused or erased, or a consumer has found it absent
)

// Record is a record that was written.
type Record struct {
	// ID is unique in the simulation, and positive.
	ID         int
	Key, Value string // the value of a tombstone is ""
	// Codec is Kafka's number for the codec of its Kafka producer, or 0.
	Codec uint8

	fate    fate
	written time.Time
	sealed  time.Time // its segment was sealed by then, or zero
	layout  int
	route   Route // never Native
	pinned  bool  // its writer has chosen the partition
	marker  bool  // an erasure has written it, so readers cannot identify it
	expires bool  // retention or a trim can remove it
	cleaned bool  // compaction or an erasure can remove it
	// outdated means that nothing but a later record of its key permits its removal.
	outdated bool
	trimmed  bool // a trim has reported its removal
	reported bool // the cursor has had a gap for it, began after its expiry, or has read the marker
	shadow   bool // Kafka consumers can also get shadow tombstones for it
	lasting  bool // as a tombstone, it can hide a value in another partition
	flushed  bool
	atRisk   bool // a disaster may have lost it
	rescued  bool // a disk that has survived the disaster has it
	pending  bool // its write is in progress
	visible  bool // a consumer has returned it
	place    *Place
	stamp    Stamp
}

// Create adds a topic, in place of any with its name.
func (c *Cluster) Create(t Topic) *Topic {
	if old := c.Topic(t.Name); old != nil {
		t.floor = old.floor
		for at := range old.offsets {
			t.floor = max(t.floor, at.Offset+1)
		}
	}
	c.Delete(t.Name)
	t.cluster, t.offsets = c, map[Place]int{}
	t.positions, t.received = map[Reader]position{}, map[Reader]position{}
	c.Topics = append(c.Topics, &t)
	return &t
}

// Delete removes the topic with a name, if there is one.
func (c *Cluster) Delete(name string) {
	c.Topics = slices.DeleteFunc(c.Topics, func(t *Topic) bool { return t.Name == name })
}

// Topic returns the topic with a name, or nil.
func (c *Cluster) Topic(name string) *Topic {
	if i := slices.IndexFunc(c.Topics, func(t *Topic) bool { return t.Name == name }); i >= 0 {
		return c.Topics[i]
	}
	return nil
}

// Write adds a record that is about to be sent. The write must be acknowledged or reported to
// Refuse before the topic is read.
func (t *Topic) Write(key, value string, route Route) *Record {
	t.cluster.written++
	if key == "" {
		key = NoKey(t.cluster.written)
	}
	r := &Record{
		ID: t.cluster.written, Key: key, Value: value, written: t.cluster.now(), layout: t.layout,
		route: route, pinned: route != Native,
		shadow: value == "" && route == Native && t.Partitions > 0, lasting: t.keysMoved,
	}
	switch holder := t.findOnlyHolder(key); {
	case t.Partitions == 0:
		r.route = xxhash
	case r.pinned:
	case value == "" && holder != nil:
		r.route = holder.route
	case t.Murmur2:
		r.route = Murmur2
	default:
		r.route = xxhash
	}
	t.records = append(t.records, r)
	return r
}

// findOnlyHolder returns a key's value, if one partition certainly has it and no other has had any.
func (t *Topic) findOnlyHolder(key string) *Record {
	all := t.listKey(key)
	if len(all) == 0 || !t.IsStable(key) || !t.HasOnePlace(key, Kafka) {
		return nil
	}
	if last := all[len(all)-1]; last.Value != "" && last.fate == must && last.layout == t.layout {
		return last
	}
	return nil
}

// findPartition returns the partition that a record is in, if that is known.
func (r *Record) findPartition() (_ int32, known bool) {
	if r.place != nil {
		return r.place.Partition, true
	}
	return int32(r.route), r.route >= 0
}

// areApart reports whether two records were certainly written to different partitions only.
func areApart(a, b *Record) bool {
	first, knownA := a.findPartition()
	second, knownB := b.findPartition()
	return knownA && knownB && first != second && a.layout == b.layout && !a.goesEverywhere() && !b.goesEverywhere()
}

// goesEverywhere reports whether a record is written to each partition that holds its key.
func (r *Record) goesEverywhere() bool { return r.Value == "" && !r.pinned }

// Refuse takes back a record that was not stored.
func (t *Topic) Refuse(r *Record) {
	t.records = slices.DeleteFunc(t.records, func(other *Record) bool { return other == r })
}

// SetLayout records a conversion, added partitions or another partitioner.
func (t *Topic) SetLayout(partitions int, murmur2 bool) {
	if t.Partitions == partitions && t.Murmur2 == murmur2 {
		return
	}
	t.permitRemovals()
	if (t.Partitions == 0) != (partitions == 0) {
		t.Conversions++
	}
	for _, r := range t.records {
		if r.pending {
			r.Straddle()
		}
	}
	hasRecords := slices.ContainsFunc(t.records, func(r *Record) bool { return r.fate == must && !r.pending })
	t.keysMoved = partitions > 0 && (t.keysMoved || hasRecords)
	t.layout++
	if partitions == 0 { // the next conversion assigns new offsets
		t.positions[KafkaGroup].allowRedelivery()
		t.Renumber()
		for _, r := range t.records {
			r.shadow, r.lasting = false, false
		}
	}
	t.Partitions, t.Murmur2 = partitions, murmur2
}

// CheckElastic checks the outcome of a request to make the topic elastic, given the number of
// unfinished transactions before it. Errors: *Violation.
func (t *Topic) CheckElastic(refused bool, unfinished int) error {
	if refused && (!t.Transactional || unfinished == 0) {
		return Violate("conversion", "no transaction is writing to %s, but its conversion was refused", t.Name)
	}
	return nil
}

// Straddle records that a write overlaps a change of the layout, so that its partition is unknown.
func (r *Record) Straddle() { r.layout = -r.ID }

// Renumber permits new Kafka offsets for the present records.
func (t *Topic) Renumber() {
	for _, r := range t.records {
		r.place = nil
	}
}

// Trim deletes all present records. Only those whose write is in progress may stay.
func (t *Topic) Trim() {
	for _, r := range t.records {
		r.Trim()
	}
}

// Trim permits the removal of a record. If it was acknowledged, CompleteTrims requires that.
func (r *Record) Trim() {
	r.expire()
	r.trimmed = r.trimmed || !r.pending
}

// TrimOffsets permits a gap after a trim before a Kafka offset, even if no record precedes it. A
// gap counts offsets, and a producer table has one too. It permits the removal of no record.
func (t *Topic) TrimOffsets(before int64) { t.cut = t.cut || before > 0 }

// CompleteTrims requires the absence of the trimmed records, because all brokers know the trims.
func (t *Topic) CompleteTrims() {
	for _, r := range t.records {
		if r.trimmed {
			r.fate = gone
		}
	}
}

// CompletePass requires the absence of the superseded values, because a compaction pass has covered
// all records.
func (t *Topic) CompletePass() {
	for _, r := range t.records {
		isLater := func(o *Record) bool { return o.ID > r.ID && o.fate == must && areOrdered(r, o, Kafka) }
		if r.Value != "" && slices.ContainsFunc(t.listKey(r.Key), isLater) {
			r.fate = gone
		}
	}
}

func (r *Record) expire() { r.fate, r.expires, r.outdated = max(r.fate, may), true, false }

func (r *Record) clean() { r.fate, r.cleaned, r.outdated = max(r.fate, may), true, false }

func (r *Record) supersede() {
	r.fate, r.cleaned, r.outdated = max(r.fate, may), true, r.outdated || r.fate == must
}

// Erase permits the removal of a key's records, and returns them.
func (t *Topic) Erase(key string) []*Record {
	erased := t.listKey(key)
	marker := t.Write(key, "", Native)
	marker.marker, marker.fate = true, may
	for _, r := range erased {
		r.clean()
	}
	return erased
}

// MarkErased requires the absence of a record, because its erasure is complete.
func (r *Record) MarkErased() { r.fate = gone }

func (t *Topic) listKey(key string) []*Record {
	return slices.DeleteFunc(slices.Clone(t.records), func(r *Record) bool { return r.Key != key })
}

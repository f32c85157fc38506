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

	now     func() time.Time
	written int
}

// New returns an empty cluster.
func New(now func() time.Time) *Cluster { return &Cluster{Policies: map[string]Policy{}, now: now} }

// Topic is one topic, from its creation to its deletion.
type Topic struct {
	Name, Policy string
	Overrides    Overrides
	Protected    bool
	// Partitions is 0 for an elastic topic. Murmur2 means that it has the partitioner of the Kafka
	// producers. Change both with SetLayout.
	Partitions int
	Murmur2    bool

	cluster   *Cluster
	records   []*Record
	holds     []hold
	layout    int // counts the calls of SetLayout
	positions map[Reader]position
	offsets   map[Place]int // the record IDs that Kafka clients have seen
}

// Place is the location of a record for Kafka clients.
type Place struct {
	Partition int32
	Offset    int64
}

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

	fate    fate
	written time.Time
	layout  int
	murmur2 bool // that partitioner has placed it
	kafka   bool // a Kafka producer has written it
	marker  bool // an erasure has written it, so readers cannot identify it
	expires bool // retention or a trim can remove it
	flushed bool
	atRisk  bool // a disaster may have lost it
	place   *Place
}

// Create adds a topic, in place of any with its name.
func (c *Cluster) Create(t Topic) *Topic {
	c.Delete(t.Name)
	t.cluster, t.positions, t.offsets = c, map[Reader]position{}, map[Place]int{}
	c.Topics = append(c.Topics, &t)
	return &t
}

// Delete removes a topic.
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

// Write adds a record that is about to be sent, by a Kafka producer or a native one. The write must
// be acknowledged or reported to Refuse before the topic is read.
func (t *Topic) Write(key, value string, kafka bool) *Record {
	t.cluster.written++
	r := &Record{
		ID: t.cluster.written, Key: key, Value: value, written: t.cluster.now(), layout: t.layout,
		murmur2: t.Partitions > 1 && (kafka || t.Murmur2), kafka: kafka,
	}
	t.records = append(t.records, r)
	return r
}

// Refuse takes back a record that was not stored.
func (t *Topic) Refuse(r *Record) {
	t.records = slices.DeleteFunc(t.records, func(other *Record) bool { return other == r })
}

// SetLayout records a conversion, added partitions or another partitioner.
func (t *Topic) SetLayout(partitions int, murmur2 bool) {
	if t.Partitions == partitions && t.Murmur2 == murmur2 {
		return
	}
	if t.layout++; partitions == 0 { // the next conversion assigns new offsets
		t.positions[KafkaGroup].allowRedelivery()
		for _, r := range t.records {
			r.place = nil
		}
	}
	t.Partitions, t.Murmur2 = partitions, murmur2
}

// Trim permits the removal of all present records.
func (t *Topic) Trim() {
	for _, r := range t.records {
		r.expire()
	}
}

func (r *Record) expire() { r.fate, r.expires = max(r.fate, may), true }

// Erase permits the removal of a key's records, and returns them.
func (t *Topic) Erase(key string) []*Record {
	erased := t.listKey(key)
	marker := t.Write(key, "", false)
	marker.marker, marker.fate = true, may
	for _, r := range erased {
		r.fate = max(r.fate, may)
	}
	return erased
}

// MarkErased requires the absence of a record, because its erasure is complete.
func (r *Record) MarkErased() { r.fate = gone }

// Flush records that the bucket has all records.
func (c *Cluster) Flush() {
	for _, t := range c.Topics {
		for _, r := range t.records {
			r.flushed = true
		}
	}
}

// LoseDisks permits the loss of the records since the last Flush. The next Consumer of each topic
// decides which of them have survived.
func (c *Cluster) LoseDisks() {
	for _, t := range c.Topics {
		t.permitRemovals()
		for _, r := range t.records {
			r.atRisk = !r.flushed
		}
	}
}

func (t *Topic) listKey(key string) []*Record {
	return slices.DeleteFunc(slices.Clone(t.records), func(r *Record) bool { return r.Key != key })
}

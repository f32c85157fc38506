// Package space decides which writes get the last free space of the brokers' disks.
//
// A disk's room is its free space without the reserve, and without the bytes that are promised to
// staged transactions, because their publication writes them a second time. As the room shrinks,
// writes are refused in this order:
//
//  1. Below one and a half reserves, those to topics that fill the disk while their uploads are
//     stalled. If the bucket only has a backlog, that begins at one and a quarter reserves.
//  2. Below one reserve, or twice the size of a batch, the staging of transactions. Below one
//     reserve, also the copies into mirrors.
//  3. Below half a reserve, all plain writes and repairs, if any bytes are promised.
//
// Publications are never refused. The store refuses every write and repair when only the reserve is
// free. Before that, a short disk has its largest open segments sealed, so that retention and
// eviction can free their space.
//
// The broker that receives a write decides for all its replicas, from their last reports. A
// follower could not refuse it, because by then it is in the primary's log. Between two reports, a
// broker assumes that the other brokers send a disk as much as it does itself, so that together
// they stay within the room.
//
// The package does no I/O, and stores nothing.
package space

import (
	"bytes"
	"fmt"
	"maps"
	"slices"

	"github.com/malachilog/malachi/storage"
)

const (
	// shareFactor is how many times more room must stay than a stalled topic has taken. So half as
	// many busy topics leave the room that the transactions of quiet topics need.
	shareFactor = 8
	// maxWriters limits the brokers that are assumed to write alike. In a large cluster, a disk
	// gets much more from its own broker than from any other.
	maxWriters = 4
	// maxFilling limits Report.Filling. A broker still refuses the other topics itself.
	maxFilling = 256
	// lookAhead is about the most that a disk takes between two reports.
	lookAhead = 1 << 30
)

// MinPromise is the promise of a disk on which a transaction may be staging without being counted
// yet. It keeps a burst of plain writes from taking the margin.
const MinPromise = 1

// The refusals of a Ledger. Each ends by itself when its cause does.
var (
	ErrFilling = fmt.Errorf("the topic is filling the disks while uploads to its bucket are stalled or too slow, "+
		"so the remaining space is kept for other topics: see `malachi tiering status`: %w", storage.ErrDiskFull)
	ErrPromised = fmt.Errorf("the free disk space is reserved for committed transactions: "+
		"add space, shorten retention, or end open transactions: %w", storage.ErrDiskFull)
	ErrCopying = fmt.Errorf("the free disk space is kept for topics that are not mirrors: "+
		"add space, or wait for uploads and retention: %w", storage.ErrDiskFull)
)

// Report is what a broker tells the others. Sizes are bytes.
type Report struct {
	Free, Reserve int64
	// Promised is the size of the unpublished batches that are staged on its disk.
	Promised int64
	// Unwritable means that the disk is full, or that the broker does not respond. It takes no
	// writes, and its ranges move to other brokers, so it is no reason to refuse any.
	Unwritable bool
	// Filling is the result of its Ledger.ListFilling.
	Filling []storage.TopicUID
	// Incomplete holds the segments whose replicas are damaged, or which it has no room to complete
	// and cannot give up yet: see Withdrawal. The map is never modified.
	Incomplete map[storage.SegmentID]bool
}

// Room returns the space that new writes can take. It can be negative.
func (r *Report) Room() int64 { return r.Free - r.Reserve - r.Promised }

// ShortRoom returns the room below which a disk is short. Eviction keeps two reserves of room while
// uploads keep up.
func (r *Report) ShortRoom() int64 { return r.Reserve * 3 / 2 }

// IsShort reports whether the room is small enough for the first refusals.
func (r *Report) IsShort() bool { return !r.Unwritable && r.Room() < r.ShortRoom() }

// IsNearlyShort reports whether the disk can be short before its next report.
func (r *Report) IsNearlyShort() bool { return !r.Unwritable && r.Room() < r.ShortRoom()+lookAhead }

// Lacks reports whether the disk has no room for a kind of write.
func (r *Report) Lacks(kind Kind) bool {
	switch {
	case r.Unwritable || kind == Owed:
		return false
	case kind == Staged || kind == Copied:
		return r.Room() < r.Reserve
	}
	return r.Promised > 0 && r.Room() < r.Reserve/2 // the margin is for preallocation and other files
}

// KeptFromRepairs returns the free bytes above the reserve that the copy of a replica must leave,
// unless it is urgent. MinPromise does not count, because it need not end.
func (r *Report) KeptFromRepairs() int64 {
	if r.Promised <= MinPromise {
		return 0
	}
	return r.Promised + r.Reserve/2
}

// FitsReplica reports whether the disk should be assigned the copy of a replica. An urgent copy may
// take promised space, because a publication can be waiting for it.
func (r *Report) FitsReplica(bytes int64, isUrgent bool) bool {
	// Without the margin, a disk that has just refused a copy could be assigned that copy again.
	keepFree := r.Reserve + r.Reserve/8
	if !isUrgent {
		keepFree += r.KeptFromRepairs()
	}
	return r.Free-bytes >= keepFree
}

// MayRefuseStaging reports whether the disk has no room to stage a batch of the largest size.
func (r *Report) MayRefuseStaging() bool {
	return r.Lacks(Staged) || r.isTooSmallToStage(storage.MaxBatchBytes)
}

// isTooSmallToStage reports whether a batch does not fit twice. Lacks covers that unless the
// reserve is smaller than two batches, as it is on a disk of a few hundred megabytes.
func (r *Report) isTooSmallToStage(bytes int64) bool { return !r.Unwritable && r.Room() < 2*bytes }

// Kind is the claim that a write has on disk space.
type Kind uint8

const (
	// Owed is a publication, or a small record with which a broker deletes others.
	Owed Kind = iota
	// Plain is a client's write to a topic.
	Plain
	// Staged is a batch of a transaction, which needs its size twice.
	Staged
	// Copied is a batch of a mirror. Its source keeps it, so it yields to plain writes.
	Copied
)

// Uploads is the state of the uploads to a topic's bucket.
type Uploads uint8

const (
	// Current means that no upload is due, or that the topic has no bucket.
	Current Uploads = iota
	// Backlogged means that uploads are due, and the bucket seems healthy.
	Backlogged
	// Stalled means that the bucket fails, or that its backlog makes no progress.
	Stalled
)

// limits reports whether a topic gets only a share of the room. A backlog can use half the margin
// above the refusal of staging. Beyond that, its uploads are too slow, or have just begun to hang.
func (r *Report) limits(uploads Uploads) bool {
	return r.IsShort() && (uploads == Stalled || (uploads == Backlogged && r.Room() < r.Reserve*5/4))
}

// Write is a batch for an open segment.
type Write struct {
	Kind     Kind
	Bytes    int64
	Topic    storage.TopicUID
	Replicas []storage.BrokerID
	Quorum   int
	Uploads  Uploads
}

// disk is what a Ledger knows of one broker.
type disk struct {
	// estimated is reported with the writes since then.
	reported, estimated Report
	// taken estimates the bytes that each topic has written while Report.limits applied to it.
	taken map[storage.TopicUID]int64
}

func (d *disk) isFilledBy(topic storage.TopicUID, at *Report) bool {
	return at.IsShort() && d.taken[topic] > 0 && shareFactor*d.taken[topic] > at.Room()
}

// Ledger is one broker's account of all disks. A broker without a report counts as having room. The
// zero value is empty. It is not safe for concurrent use.
type Ledger struct {
	disks   map[storage.BrokerID]*disk
	filling map[storage.TopicUID]int // the number of reports that name a topic
}

// Observe replaces the report of a broker.
func (l *Ledger) Observe(id storage.BrokerID, r Report) {
	if l.disks == nil {
		l.disks, l.filling = map[storage.BrokerID]*disk{}, map[storage.TopicUID]int{}
	}
	d := l.disks[id]
	if d == nil {
		d = &disk{taken: map[storage.TopicUID]int64{}}
		l.disks[id] = d
	}
	for _, topic := range d.reported.Filling {
		l.filling[topic]--
		if l.filling[topic] == 0 {
			delete(l.filling, topic)
		}
	}
	for _, topic := range r.Filling {
		l.filling[topic]++
	}
	d.reported, d.estimated = r, r
	if !r.IsShort() && !r.Unwritable {
		clear(d.taken)
	}
}

// Retain forgets all other brokers, and what the topics have taken whose uploads have caught up.
func (l *Ledger) Retain(brokers []storage.BrokerID, awaitsUploads func(storage.TopicUID) bool) {
	for id, d := range l.disks {
		maps.DeleteFunc(d.taken, func(topic storage.TopicUID, _ int64) bool { return !awaitsUploads(topic) })
		if !slices.Contains(brokers, id) {
			l.Observe(id, Report{})
			delete(l.disks, id)
		}
	}
}

// Admit counts a write, or refuses it. The size of a plain write plays no part in that, so a small
// batch does not overtake a large one. Errors: ErrFilling, ErrPromised.
func (l *Ledger) Admit(w Write) error {
	if err := l.check(w, func(d *disk) *Report { return &d.estimated }); err != nil {
		return err
	}
	size := w.Bytes * int64(min(len(l.disks), maxWriters))
	for _, id := range w.Replicas {
		d := l.disks[id]
		if d == nil {
			continue
		}
		if w.Kind != Owed { // its promise is counted already
			d.estimated.Free -= size
		}
		if w.Kind == Staged {
			d.estimated.Promised += size
		}
		if d.estimated.limits(w.Uploads) {
			d.taken[w.Topic] += size
		}
	}
	return nil
}

// Check is Admit by the reports alone, without estimates. It counts nothing.
func (l *Ledger) Check(w Write) error {
	return l.check(w, func(d *disk) *Report { return &d.reported })
}

func (l *Ledger) check(w Write, stateOf func(*disk) *Report) error {
	if w.Kind == Owed {
		return nil
	}
	if l.filling[w.Topic] > 0 {
		return ErrFilling
	}
	lacking, unwritable := 0, 0
	for _, id := range w.Replicas {
		switch d := l.disks[id]; {
		case d == nil:
		case d.isFilledBy(w.Topic, stateOf(d)):
			return ErrFilling
		case stateOf(d).Lacks(w.Kind), w.Kind == Staged && stateOf(d).isTooSmallToStage(w.Bytes):
			lacking++
		case d.reported.Unwritable:
			unwritable++
		}
	}
	// A publication needs only a quorum, so one small disk does not stop the cluster.
	switch {
	case lacking == 0 || len(w.Replicas)-lacking-unwritable >= w.Quorum:
		return nil
	case w.Kind == Copied:
		return ErrCopying
	}
	return ErrPromised
}

// FindWritable returns a copy of a broker's report, or nil if it has none or is unwritable.
func (l *Ledger) FindWritable(id storage.BrokerID) *Report {
	d := l.disks[id]
	if d == nil || d.reported.Unwritable {
		return nil
	}
	return new(d.reported)
}

// FindIncomplete returns Report.Incomplete of a broker, or nil if it is empty.
func (l *Ledger) FindIncomplete(id storage.BrokerID) map[storage.SegmentID]bool {
	if d := l.disks[id]; d != nil && len(d.reported.Incomplete) > 0 {
		return d.reported.Incomplete
	}
	return nil
}

// IsAnyNearlyShort reports whether that is true of any report.
func (l *Ledger) IsAnyNearlyShort() bool {
	for _, d := range l.disks {
		if d.reported.IsNearlyShort() {
			return true
		}
	}
	return false
}

// ListFilling returns the topics that have taken their share of a disk through this broker. It
// omits those that other brokers report, so that a refusal cannot circulate.
func (l *Ledger) ListFilling() (topics []storage.TopicUID) {
	for _, d := range l.disks {
		for topic := range d.taken {
			if d.isFilledBy(topic, &d.reported) {
				topics = append(topics, topic)
			}
		}
	}
	slices.SortFunc(topics, func(a, b storage.TopicUID) int { return bytes.Compare(a[:], b[:]) })
	topics = slices.Compact(topics)
	return topics[:min(len(topics), maxFilling)]
}

// Shortage describes the refusals in a cluster.
type Shortage struct {
	// Filling are the sorted names of the topics that get ErrFilling.
	Filling []string
	// Promised has the promised bytes of each broker whose promises leave no room for more staging.
	Promised map[storage.BrokerID]int64
}

// Describe returns the shortage according to the reports.
func (l *Ledger) Describe(nameOf func(storage.TopicUID) string) Shortage {
	s := Shortage{Promised: map[storage.BrokerID]int64{}}
	for topic := range l.filling {
		s.Filling = append(s.Filling, nameOf(topic))
	}
	slices.Sort(s.Filling)
	for id, d := range l.disks {
		if d.reported.Promised > MinPromise && d.reported.Lacks(Staged) {
			s.Promised[id] = d.reported.Promised
		}
	}
	return s
}

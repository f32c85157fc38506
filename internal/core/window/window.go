// Package window holds the rules by which the feeds on a broker share one read of a range. A feed
// is a reader that follows one key or key prefix.
//
// A Window has the newest committed records of a range. A feed that has read them parks, and wakes
// only for a record of its own. When it leaves, its position moves over the records of other keys.
// A position therefore passes only records that were delivered, or compared with the feed's key.
//
// The package is pure. The caller reads the log, and holds one lock for a Pool and all its windows.
package window

import (
	"slices"
	"sort"
	"time"

	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	// Retention is how long a window keeps a batch, and how long it stays open without feeds.
	Retention = time.Minute
	// maxReadBatches limits the work of one Read, which runs under the caller's lock.
	maxReadBatches = 256
)

// Batch is a committed batch with records. It never changes, so feeds use it without the lock.
type Batch struct {
	Header batch.Header
	Data   []byte
	// Entries has one element for each record, in the order of their offsets.
	Entries []Entry
	// Records returns the complete records, in the same order.
	Records func() []filter.Match
	// Bytes is the memory of all of the above.
	Bytes  int
	ReadAt time.Time
}

// Entry is the part of a record that decides which feeds get it.
type Entry struct {
	Key    []byte // nil if the record has none
	Offset storage.Offset
}

// Window has every record of a range from one offset up to another, without a gap. Only reads of
// the log move those offsets. A feed's cursor never does, because it could be beyond the log's end.
type Window struct {
	pool     *Pool
	from, to storage.Offset
	batches  []*Batch
	bytes    int
	passes   uint32 // finished compaction passes of the topic, when the batches were read
	isClosed bool

	failure      error // of the last read of the log
	failingSince time.Time

	usedAt      time.Time
	unusedBytes int // added since usedAt

	parked   int                    // feeds between Park and Leave
	waiters  map[Selector][]*Waiter // those of them that Extend has not woken
	prefixes prefixTree             // of the waiters
}

// Start returns the first offset from which a feed can read the window.
func (w *Window) Start() storage.Offset { return w.from }

// End returns the offset at which the next read of the log must start.
func (w *Window) End() storage.Offset { return w.to }

// Extend adds all batches from End up to an offset, and wakes the feeds of their keys. passes is
// from the metadata with which they were read. If a later pass is known, Extend does nothing.
func (w *Window) Extend(batches []*Batch, to storage.Offset, passes uint32) {
	w.NotePasses(passes)
	if passes < w.passes { // the batches may have a record that has been erased since
		return
	}
	// The hits and the end change in one step, so Leave never moves a feed over its own record.
	for _, b := range batches {
		for _, e := range b.Entries {
			w.wakeRecipients(e)
		}
		w.unusedBytes += b.Bytes
		w.addBytes(b.Bytes)
	}
	w.batches = append(w.batches, batches...)
	w.to, w.failure = to, nil
	w.pool.evictExcess()
}

// Skip continues the window at an offset, without the records before it. It wakes the feeds that
// have not reached that offset, which must read those records, or their gap, from the log.
func (w *Window) Skip(to storage.Offset) {
	if to <= w.to {
		return
	}
	for x := range w.allWaiters {
		if x.from < to {
			x.stopAt(max(x.from, w.to))
		}
	}
	w.to = to
	w.dropAll()
}

// NotePasses drops the batches that were read before a compaction pass finished, because the pass
// may have erased some of their records. Parked feeds are not affected.
func (w *Window) NotePasses(passes uint32) {
	if passes > w.passes {
		w.passes = passes
		w.dropAll()
	}
}

// Fail records that a read of the log has failed, and will be repeated. The window keeps its
// records and its feeds, because the feeds of a failed broker are about to ask for those records.
func (w *Window) Fail(err error, began time.Time) {
	if w.failure == nil {
		w.failingSince = began
	}
	w.failure = err
}

// FindFailure returns the latest error, if all reads of the log since a time have failed.
func (w *Window) FindFailure(since time.Time) error {
	if w.failingSince.After(since) {
		return nil
	}
	return w.failure
}

// Read returns the next batches for a feed at an offset, and the offset up to which they are
// complete. That is the feed's own offset if the window has nothing further. The first batch can
// begin earlier. passes is from the feed's metadata. If ok is false, the feed must read the log.
func (w *Window) Read(at storage.Offset, passes uint32, now time.Time) (_ []*Batch, to storage.Offset, ok bool) {
	w.NotePasses(passes)
	if !w.reachesBackTo(at) {
		return nil, at, false
	}
	w.noteUse(now)
	found := w.findBatches(at)
	if len(found) > maxReadBatches {
		return slices.Clone(found[:maxReadBatches]), found[maxReadBatches].Header.Base, true
	}
	return slices.Clone(found), max(at, w.to), true
}

func (w *Window) reachesBackTo(at storage.Offset) bool { return !w.isClosed && at >= w.from }

// findBatches returns the batches that end after an offset.
func (w *Window) findBatches(at storage.Offset) []*Batch {
	first := sort.Search(len(w.batches), func(i int) bool { return w.batches[i].Header.End().Holds(at) })
	return w.batches[first:]
}

func (w *Window) noteUse(now time.Time) { w.usedAt, w.unusedBytes = now, 0 }

// Expire drops the old batches, and reports whether the window is still of use. A window without
// feeds is useless once it no longer has the positions at which they left.
func (w *Window) Expire(now time.Time) (isUseful bool) {
	for len(w.batches) > 0 && now.Sub(w.batches[0].ReadAt) >= Retention {
		w.dropOldest()
	}
	return w.parked > 0 || (now.Sub(w.usedAt) < Retention && w.unusedBytes <= w.pool.maxBytes)
}

// Close frees the window, and wakes its feeds. Neither Extend nor Skip may follow.
func (w *Window) Close() {
	w.isClosed = true
	w.dropAll()
	w.pool.remove(w)
	for x := range w.allWaiters {
		x.waker.Wake()
	}
}

func (w *Window) dropOldest() {
	oldest := w.batches[0]
	w.batches[0] = nil // or the array would keep it in memory
	w.batches = w.batches[1:]
	w.from = oldest.Header.End().Next()
	w.addBytes(-oldest.Bytes)
}

func (w *Window) dropAll() {
	w.from, w.batches = w.to, nil
	w.addBytes(-w.bytes)
}

func (w *Window) addBytes(n int) {
	w.bytes += n
	w.pool.bytes += n
}

package window

import (
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

var (
	simKeys      = [][]byte{nil, {}, []byte("a"), []byte("ab"), []byte("abc"), []byte("b"), []byte("c"), []byte("c")}
	simSelectors = []Selector{
		{"", false}, {"a", false}, {"a", false}, {"a", false}, {"ab", false}, {"never", false},
		{"a", true}, {"b", true}, {"ab", true},
	}
)

// simRecord is one offset of the log.
type simRecord struct {
	key      []byte
	isLost   bool
	erasedIn uint32 // the compaction pass, or 0
}

// simFeed takes one step at a time, so that anything can happen between its read and its parking.
type simFeed struct {
	selector Selector
	at       storage.Offset
	window   *Window // where it is parked
	waiter   *Waiter
	isWoken  bool
}

func (f *simFeed) Wake() { f.isWoken = true }

// wants is the oracle for Selector.Selects.
func (f *simFeed) wants(key []byte) bool {
	if f.selector.IsPrefix {
		return strings.HasPrefix(string(key), f.selector.Key)
	}
	return key != nil && string(key) == f.selector.Key
}

// simRead is a read of the log that has not reached the window yet.
type simRead struct {
	batches []*Batch
	to      storage.Offset
	passes  uint32
	hasGap  bool
}

// simRange is a log, its window and its feeds.
type simRange struct {
	*simulation
	log []simRecord
	// passes have finished. The broker has been told of purged, and its readers know at least that.
	passes, purged uint32
	window         *Window
	pending        *simRead
	feeds          []*simFeed
}

type simulation struct {
	t      *testing.T
	rng    *rand.Rand
	now    time.Time
	pool   *Pool
	counts map[string]int
}

func (r *simRange) end() storage.Offset { return storage.Offset(len(r.log)) }

func (r *simRange) write() {
	for range 1 + r.rng.IntN(3) {
		r.log = append(r.log, simRecord{key: simKeys[r.rng.IntN(len(simKeys))], isLost: r.rng.IntN(60) == 0})
	}
}

func (r *simRange) erase() {
	r.passes++
	key := string(simKeys[r.rng.IntN(len(simKeys))])
	for i := range r.log {
		if string(r.log[i].key) == key && r.log[i].erasedIn == 0 {
			r.log[i].erasedIn = r.passes
		}
	}
}

func (r *simRange) purge() {
	r.purged = r.passes
	r.window.NotePasses(r.purged)
}

func (r *simRange) beginRead() {
	read := &simRead{to: r.window.End(), passes: r.passes}
	for n := r.rng.IntN(5); n > 0 && read.to < r.end(); n-- {
		size := min(1+r.rng.IntN(3), int(r.end()-read.to))
		b := &Batch{Header: batch.Header{Base: read.to, Records: uint32(size)}, Bytes: size, ReadAt: r.now}
		for ; b.Header.End().Holds(read.to); read.to++ {
			record := r.log[read.to]
			read.hasGap = read.hasGap || record.isLost
			if record.erasedIn == 0 {
				b.Entries = append(b.Entries, Entry{record.key, read.to})
			}
		}
		read.batches = append(read.batches, b)
	}
	r.pending = read
}

func (r *simRange) fill() {
	read := r.pending
	r.pending = nil
	switch {
	case read == nil:
		r.beginRead()
	case r.rng.IntN(10) == 0:
		r.failRead()
	case read.hasGap:
		r.window.Skip(read.to)
	default:
		r.extend(read)
	}
}

func (r *simRange) listSleepers() []*simFeed {
	return slices.DeleteFunc(slices.Clone(r.feeds), func(f *simFeed) bool { return f.waiter == nil || f.isWoken })
}

func (r *simRange) extend(read *simRead) {
	sleepers, from := r.listSleepers(), r.window.End()
	r.window.Extend(read.batches, read.to, read.passes)
	for _, f := range sleepers {
		added := r.log[min(max(from, f.at), read.to):read.to]
		if f.isWoken && !slices.ContainsFunc(added, func(record simRecord) bool { return f.wants(record.key) }) {
			r.t.Fatalf("the records of other keys have woken the feed %v", f.selector)
		}
	}
}

func (r *simRange) failRead() {
	failure, sleepers, start := errors.New("failover"), r.listSleepers(), r.window.Start()
	r.window.Fail(failure, r.now)
	if !r.window.reachesBackTo(start) || len(r.listSleepers()) < len(sleepers) {
		r.t.Fatal("a failed read has cost the window its records or its feeds")
	}
	if r.window.FindFailure(r.now) != failure {
		r.t.Fatal("the window hides its failure")
	}
}

func (r *simRange) reopen() {
	r.window.Close()
	if len(r.listSleepers()) > 0 {
		r.t.Fatal("a feed sleeps at a closed window")
	}
	r.window, r.pending = r.pool.Open(r.now), nil
}

func (r *simRange) skipAhead() {
	r.pending = nil
	r.window.Skip(r.end() - min(r.end(), storage.Offset(r.rng.IntN(5))))
}

func (r *simRange) passTime() {
	r.now = r.now.Add(Retention / 3)
	if r.window.Expire(r.now) {
		return
	}
	if len(r.listSleepers()) > 0 {
		r.t.Fatal("a window with feeds has expired")
	}
	r.reopen()
}

// requireNothingFor fails if a full scan would give the feed a record or a gap before an offset.
func (r *simRange) requireNothingFor(f *simFeed, before storage.Offset, action string) {
	for at := f.at; at < before; at++ {
		if record := r.log[at]; record.isLost || (f.wants(record.key) && record.erasedIn == 0) {
			r.t.Fatalf("the feed %v %s offset %d: %+v", f.selector, action, at, record)
		}
	}
}

func (r *simRange) advance(f *simFeed, to storage.Offset) {
	if to < f.at {
		r.t.Fatalf("the feed %v moves back from %d to %d", f.selector, f.at, to)
	}
	r.requireNothingFor(f, to, "skips")
	f.at = to
}

func (r *simRange) stepFeed() {
	f := r.feeds[r.rng.IntN(len(r.feeds))]
	switch choice := r.rng.IntN(20); {
	case f.waiter != nil && (f.isWoken || choice < 4):
		to := f.window.Leave(f.waiter, r.now)
		if f.at < min(to, f.window.Start()) {
			r.counts["moves over dropped records"]++
		}
		r.advance(f, to)
		f.waiter, f.isWoken = nil, false
	case f.waiter != nil:
	case choice == 0: // the client resumes from another cursor, which can be beyond the end
		f.at = storage.Offset(max(0, len(r.log)+10-r.rng.IntN(30)))
	case choice < 10:
		f.window, f.waiter = r.window, r.window.Park(f.selector, f.at, f)
	default:
		r.readPage(f)
	}
}

func (r *simRange) readPage(f *simFeed) {
	known := r.purged + r.rng.Uint32N(r.passes-r.purged+1)
	batches, to, ok := r.window.Read(f.at, known, r.now)
	if !ok {
		f.at = max(f.at, min(f.at+20, r.end()))
		r.counts["reads of the log"]++
		return
	}
	r.requireErased(batches, known)
	for _, b := range batches {
		for _, e := range b.Entries {
			if !f.selector.Selects(e, f.at) {
				continue
			}
			if !f.wants(r.log[e.Offset].key) {
				r.t.Fatalf("the feed %v gets the key %q", f.selector, e.Key)
			}
			r.advance(f, e.Offset)
			f.at++
			r.counts["deliveries"]++
			if r.rng.IntN(4) == 0 { // the page is full
				return
			}
		}
	}
	r.advance(f, to)
}

func (r *simRange) requireErased(batches []*Batch, passes uint32) {
	for _, b := range batches {
		for _, e := range b.Entries {
			if pass := r.log[e.Offset].erasedIn; pass != 0 && pass <= passes {
				r.t.Fatalf("after pass %d, the window has offset %d, which pass %d erased", passes, e.Offset, pass)
			}
		}
	}
}

// check tests what must hold between any two steps, and returns the memory of the window.
func (r *simRange) check() (bytes int) {
	if r.window.End() > r.end() {
		r.t.Fatalf("the window ends at %d, and the log at %d", r.window.End(), r.end())
	}
	r.requireErased(r.window.batches, r.purged)
	for _, f := range r.listSleepers() {
		r.requireNothingFor(f, r.window.End(), "sleeps through")
	}
	for _, b := range r.window.batches {
		bytes += b.Bytes
	}
	return bytes
}

func (r *simRange) step() {
	switch choice := r.rng.IntN(100); {
	case choice < 10:
		r.write()
	case choice < 35:
		r.fill()
	case choice < 95:
		r.stepFeed()
	default:
		rare := []func(){r.erase, r.erase, r.purge, r.purge, r.passTime, r.passTime, r.skipAhead, r.reopen}
		rare[r.rng.IntN(len(rare))]()
	}
}

// TestSimulation interleaves writes, erasures, gaps, failures and evictions with the steps of
// feeds, on two ranges that share a pool, and compares each move of a position with the log.
func TestSimulation(t *testing.T) {
	inv.Covers(t, "INV-E1", "INV-E2", "INV-E3", "INV-E4")
	counts := map[string]int{}
	for round := range 200 {
		s := &simulation{t: t, rng: rand.New(rand.NewPCG(testseed.For(t, round), 0)), counts: counts}
		maxBytes := 1 + s.rng.IntN(60)
		s.pool = NewPool(maxBytes)
		var ranges [2]simRange
		for i := range ranges {
			ranges[i] = simRange{simulation: s, window: s.pool.Open(s.now)}
			for _, selector := range simSelectors {
				ranges[i].feeds = append(ranges[i].feeds, &simFeed{selector: selector})
			}
		}
		for range 2000 {
			ranges[s.rng.IntN(len(ranges))].step()
			if bytes := ranges[0].check() + ranges[1].check(); bytes != s.pool.Bytes() || bytes > maxBytes {
				t.Fatalf("the windows have %d bytes; the pool counts %d of %d", bytes, s.pool.Bytes(), maxBytes)
			}
		}
	}
	for _, event := range []string{"deliveries", "reads of the log", "moves over dropped records"} {
		if counts[event] < 1000 {
			t.Errorf("only %d %s", counts[event], event)
		}
	}
}

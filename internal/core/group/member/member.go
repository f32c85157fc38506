// Package member is the client side of a consumer group, as a pure state
// machine. The Go SDK and the simulation in package group both drive it.
//
// A record passes these stages, in order:
//
//	fetched    it is in a page that a broker returned
//	delivered  the application has received it
//	processed  the application has finished with it
//	flushed    the application's output is durable, so it may be committed
//	committed  the group has recorded it
//
// Requests only ever carry the flushed position. The driver calls State.Next,
// performs the step, and reports the result. A State is not safe for concurrent
// use, and nothing in it survives a crash.
package member

import (
	"maps"

	"github.com/malachilog/malachi/storage"
)

// Config holds a member's settings. Durations are in nanoseconds.
type Config struct {
	Session     storage.Time
	CommitEvery storage.Time
	WorkTimeout storage.Time // 0: no limit
	// Manual: the application decides when to commit.
	Manual bool
	// CanFlush: the application buffers output and can be asked to flush it.
	CanFlush bool
}

// Mark is a position between two records.
type Mark struct {
	// Cursor is the start of a page.
	Cursor string
	// Offsets has the next offset of each range that has advanced in that page.
	Offsets map[storage.Slice]storage.Offset
	// Fetched is the end of that page; empty if there are no Offsets.
	Fetched string
}

func (m Mark) clone() Mark {
	m.Offsets = maps.Clone(m.Offsets)
	return m
}

// Item locates a record, or a damaged batch, in its page.
type Item struct {
	Slice storage.Slice
	// End is the offset after the item; 0 if it is unknown.
	End storage.Offset
}

// advance moves m past an item of the page that ends at fetched.
func (m *Mark) advance(item Item, fetched string) {
	if item.End == 0 {
		return
	}
	if m.Offsets == nil {
		m.Offsets = map[storage.Slice]storage.Offset{}
		m.Fetched = fetched
	}
	m.Offsets[item.Slice] = item.End
}

// Request is what a Poll, Commit or Leave call sends. It is read-only.
type Request struct {
	Member string // empty: join
	Cursor string // where a Poll reads; empty: at the committed position
	Commit Mark   // never empty once the member has joined
	// Attempt is the record that a Commit announces, in the page that ends at Cursor. Its End is 0
	// if there is none.
	Attempt Item
	// Releases are the ranges that a Commit releases, if the group is still in Generation.
	Releases   []RangeRelease
	Generation uint64
	serial     uint64 // of Commit
}

// RangeRelease has the final position of a revoked range. The mark is valid only within the slice.
type RangeRelease struct {
	Slice  storage.Slice
	Commit Mark
}

// Page describes the response to a Poll.
type Page struct {
	Cursor     string
	Generation uint64 // of the assignment in the same response
	HasRecords bool
	HasGaps    bool
	// SplitPending: a commit would let the group assign new ranges.
	SplitPending bool
	// Last: the member has read everything that it was asked to read.
	Last bool
}

// State is one membership, from before its join until it is lost or left.
type State struct {
	cfg Config
	session

	fetched   string // the cursor after the current page
	delivered Item   // the one item that is not processed yet, if pending
	processed Mark
	flushed   Mark
	serial    uint64 // counts the changes of flushed
	committed uint64 // the highest serial that a broker has acknowledged

	pending   bool
	unflushed bool // the application has seen records or gaps after flushed
	inPage    bool // the current page has not been delivered completely
	polling   bool // a Poll is in flight, or its page is waiting
	resuming  bool // the application has started another loop
	atEnd     bool

	schedule
	batch  gathering
	search search

	pageGeneration uint64
	tasks          *scheduler
	workingTasks   []*Task // by the start of their work
}

// New returns a member that has not joined yet.
func New(cfg Config) *State { return &State{cfg: cfg, tasks: newScheduler(1)} }

// Join records the response to the first Poll.
func (s *State) Join(id, cursor string, now Clock) {
	s.id = id
	s.processed = Mark{Cursor: cursor}
	s.flushed = s.processed
	s.postponeCommit(now, s.cfg.CommitEvery)
}

// Resume starts a loop. The previous loop's pages, tasks and Poll are gone. If concurrency is above
// 1, the driver uses Detach.
func (s *State) Resume(concurrency int) {
	s.tasks = newScheduler(max(concurrency, 1))
	s.batch = gathering{}
	s.resuming = s.id != ""
	s.urgent = !s.cfg.Manual
	s.polling = false
	s.atEnd = false
	s.working = false
}

// BuildRequest returns the request for a Commit or Leave call.
func (s *State) BuildRequest() Request {
	return Request{Member: s.id, Cursor: s.fetched, Commit: s.flushed, serial: s.serial}
}

// StartPoll returns the request for the next page.
func (s *State) StartPoll() Request {
	s.polling = true
	if !s.inPage && !s.unflushed && s.batch.items == 0 && !s.hasTasks() { // there is nothing to drop
		s.released = s.assignment.Generation
	}
	return s.BuildRequest()
}

// AcceptPage makes the response to req the current page. The driver must have
// reported the page's gaps to the application.
func (s *State) AcceptPage(req Request, p Page) {
	s.committed = max(s.committed, req.serial)
	s.polling = false
	s.inPage = true
	s.fetched, s.pageGeneration = p.Cursor, p.Generation
	s.unflushed = s.unflushed || p.HasGaps
	s.urgent = s.urgent || (p.SplitPending && !s.cfg.Manual)
	if !p.HasRecords {
		s.atEnd = p.Last
		s.FinishPage()
	}
}

// FinishPage records that the current page has no more items.
func (s *State) FinishPage() {
	s.inPage = false
	s.urgent = s.urgent || s.assignment.CommitWanted
	if s.batch.items > 0 {
		s.batch.end = Mark{Cursor: s.fetched}
		return
	}
	if n := len(s.tasks.window); n > 0 {
		s.tasks.window[n-1].next = s.fetched
		return
	}
	s.processed = Mark{Cursor: s.fetched}
	if !s.unflushed && s.flushed.Cursor != s.fetched {
		s.MarkFlushed()
	}
}

// MarkDelivered records that the application is about to receive an item.
func (s *State) MarkDelivered(item Item) {
	s.delivered = item
	s.pending = true
}

// Outcome is how the application's handler ended.
type Outcome int

const (
	// Failed means that it panicked, left the loop, was cancelled, or stopped at a damaged batch.
	Failed Outcome = iota
	// Finished means that it asked for the next item.
	Finished
	// Committed means that a transaction has stored its output together with BatchEnd.
	Committed
)

// EndDelivery records the outcome for the delivered item or batch.
func (s *State) EndDelivery(outcome Outcome) {
	switch outcome {
	case Finished:
		s.markProcessed()
	case Committed:
		s.Acknowledge()
		s.committed = s.serial
	default:
		s.pending = false
		s.batch = gathering{}
	}
}

func (s *State) markProcessed() {
	if !s.pending {
		return
	}
	s.pending = false
	s.unflushed = true
	if s.batch.items == 0 {
		s.processed.advance(s.delivered, s.fetched)
		return
	}
	s.processed, s.batch = s.batch.end, gathering{}
	s.urgent = s.urgent || !s.cfg.Manual // the next batch may take long
}

// MarkFlushed records that the output of all processed records is durable.
func (s *State) MarkFlushed() {
	s.flushed = s.processed.clone()
	s.serial++
	s.unflushed = false
	s.blocking = s.blocking && s.pending // the others still wait for the delivered item
}

// Acknowledge is MarkFlushed for an explicit commit, by which the application
// also declares the delivered item processed.
func (s *State) Acknowledge() {
	s.markProcessed()
	s.MarkFlushed()
}

// HasUnflushed reports whether the application holds records that may not be
// committed yet.
func (s *State) HasUnflushed() bool { return s.unflushed || s.pending || s.hasTasks() }

// Rewind continues at the flushed position; the driver must drop its page and
// its Poll. It reports whether records that the application holds will be
// redelivered.
func (s *State) Rewind() (redelivers bool) {
	redelivers = s.HasUnflushed()
	s.fetched = ""
	s.processed = s.flushed.clone()
	s.batch = gathering{}
	s.pending = false
	s.unflushed = false
	s.inPage = false
	s.polling = false
	s.tasks = newScheduler(s.tasks.limit)
	s.resuming = false
	s.blocking = false
	return redelivers
}

package replica

import (
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/condition"
	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/segments/replica/history"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/segment"
)

// maxWaiterAge limits how long an append waits for its outcome. It exceeds the deadline of any
// caller.
const maxWaiterAge = time.Minute

// primary is a segment that this process opened as its primary and serves.
type primary struct {
	s        *Service
	id       storage.SegmentID
	key      wireKey
	slice    storage.Slice
	base     storage.Offset
	created  storage.Time // from its header
	isCopied bool         // its range is a mirror's
	open     wire.Open
	opened   time.Time
	clock    storage.Time // wall clock at opened, not before the segment's creation time

	maintained, metered, unnoted atomic.Bool // it is in that set of the service

	mu         sync.Mutex
	machine    *replication.Primary
	feeds      []*feed      // one per follower
	last       storage.Time // append time of the newest batch
	bytes      int64        // of data, appended since the open
	unused     uint64       // offsets without a record in its sparse batches
	meter      traffic.Meter
	unreported appendCounts
	maxBytes   int64 // SegmentMaxBytes, as of maxBytesAt
	maxBytesAt time.Time
	// inflight is the number of uncommitted bytes. waiters holds those appends, ordered by end.
	inflight        int64
	waiters         []waiter
	recent          []shipped  // newest batches, for followers on the live path
	oneRecent       [1]shipped // backs recent while it is that short
	tailCache       tailCache  // newest batches, for readers
	fenced          bool       // nothing is appended or shipped any more
	sealRequested   bool       // a failover was requested and nothing has committed since
	sealRequestedAt time.Time
	watchers        map[tasks.Waker]struct{}
	contact         contact
	// drainUntil rejects appends ahead of a seal. It expires in case no fence follows.
	drainUntil time.Time
	idle       chan struct{} // closed when inflight falls to 0 during a drain
	dedup      dedupState
	checks     condition.Checks
	// When the local disk stopped making progress, and when it began to reject appends. Zero while
	// it is healthy.
	stalledSince, rejectingSince time.Time
	lost                         *lostFollower // the first, or nil
}

// wireKey is a segment's ID on the wire, in one piece of memory.
type wireKey struct {
	segment intrav1.SegmentKey
	of      intrav1.RangeKey
}

// waiter is an append that waits for its quorum.
type waiter struct {
	a     wire.Appended
	data  []byte // nil for a duplicate
	since time.Time
	done  func(wire.Appended, error)
}

// diskFullDelay is the minimum age of a segment before a full disk triggers a failover. It limits
// the rate of useless failovers when all disks are full.
const diskFullDelay = 10 * time.Second

// shipped is a batch that followers may still need.
type shipped struct {
	base storage.Offset
	end  storage.End
	data []byte
	own  bool // data is a private copy that pins no larger message
}

func (s *Service) newPrimary(h *segment.Header, machine *replication.Primary, o wire.Open, isCopied bool) *primary {
	now := s.deps.Now()
	p := &primary{
		s:        s,
		id:       h.ID,
		slice:    h.Slice,
		base:     h.Base,
		created:  h.CreateTime,
		isCopied: isCopied,
		opened:   now,
		clock:    max(storage.Time(now.UnixNano()), h.CreateTime),
		machine:  machine,
		open:     o,
		last:     h.CreateTime,
		bytes:    int64(len(o.Header)),
		meter:    traffic.NewMeter(h.Slice),
		dedup:    dedupState{brokerInflight: &s.inflight},
	}
	p.open.Header = slices.Clone(o.Header) // it may be part of a larger message
	p.key.segment.Range, p.key.segment.Seq = &p.key.of, p.id.Seq
	p.key.of.Topic, p.key.of.Timeline, p.key.of.Seq = p.id.Range.Topic[:], uint64(p.id.Range.Timeline), p.id.Range.Seq
	for _, b := range o.Set {
		if b != s.cfg.Self {
			p.feeds = append(p.feeds, &feed{
				p:        p,
				to:       s.shipperTo(b),
				Follower: *replication.NewFollower(h.Base, replication.Limits{Live: s.cfg.MaxLag, Calls: wire.Window}),
			})
		}
	}
	hasHistory := s.deps.Topic != nil && (h.ID.Seq > 0 || len(h.Lineage) > 0)
	if !hasHistory || isCopied { // a copied range has no producers
		p.adoptTable(producers.NewTable())
	}
	return p
}

// Append assigns b its offsets, append time and slice in place, and queues it to the journal and
// all followers. It takes ownership of b, which the caller has verified. done is called once a
// quorum has fsynced the batch, with storage.ErrOutcomeUnknown if that cannot be determined, or
// with storage.ErrFenced if the segment was sealed before the batch. A duplicate is not appended,
// and gets the outcome of the original, or storage.ErrStaleSequence if its records differ.
//
// A returned error means that nothing was appended. done can receive the same errors:
// storage.ErrStaleRoute (not served here), ErrFenced, ErrSealed, ErrOverloaded, ErrDiskFull,
// ErrStorageFailed, ErrStaleSequence, ErrFencedProducer, ErrResplit (split the batch),
// ErrUnavailable (the deduplication state cannot be loaded) and ErrConflict (a mirror's batch is
// not at the next offset).
func (s *Service) Append(id storage.SegmentID, b []byte, done func(wire.Appended, error)) error {
	return s.AppendChecked(id, b, nil, done)
}

// Queue is Append for one of many batches that share an fsync and a request to each follower. The
// caller must call Flush after the last, and before it waits.
func (s *Service) Queue(id storage.SegmentID, b []byte, done func(wire.Appended, error)) error {
	return s.submit(id, pendingAppend{data: b, done: done, more: true})
}

// Flush starts to write and replicate the queued batches. It does not block.
func (s *Service) Flush() {
	s.deps.Store.Flush()
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, sh := range s.shippers {
		sh.flush()
	}
}

// IsCongested reports whether the appends that wait for a quorum take more than half of what a
// segment of this primary, or the whole broker, accepts.
func (s *Service) IsCongested(id storage.SegmentID) bool {
	p := s.findPrimary(id)
	if p == nil {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.inflight > s.cfg.MaxInflight/2 || s.inflight.Load() > s.cfg.MaxInflightAll/2
}

// IsUncommitted reports whether the slice b, which was passed to Append, has its offsets in a
// segment of this primary and waits for its quorum. That excludes held and duplicate batches.
func (s *Service) IsUncommitted(id storage.SegmentID, b []byte) bool {
	p := s.findPrimary(id)
	if p == nil {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, w := range slices.Backward(p.waiters) {
		if w.data != nil && &w.data[0] == &b[0] {
			return true
		}
	}
	return false
}

// BeginCheck starts a conditional append to a segment. The caller must call end. Errors:
// storage.ErrStaleRoute.
func (s *Service) BeginCheck(id storage.SegmentID, cond condition.Condition) (_ *condition.Check, end func(), _ error) {
	p, err := s.requirePrimary(id)
	if err != nil {
		return nil, nil, err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	seg := condition.Segment{Base: p.base, Next: p.machine.Next()}
	for _, b := range p.tailCache.listFrom(p.machine.Committed()) { // the key index covers the rest for less
		seg.Tail = append(seg.Tail, b.data)
	}
	check := p.checks.Begin(cond, seg)
	return check, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.checks.End(check)
	}, nil
}

// AppendChecked is Append with a check from BeginCheck, or nil. It can also fail with
// condition.ErrNotAdmitted.
func (s *Service) AppendChecked(
	id storage.SegmentID, b []byte, check *condition.Check, done func(wire.Appended, error),
) error {
	return s.submit(id, pendingAppend{data: b, check: check, done: done})
}

func (s *Service) submit(id storage.SegmentID, a pendingAppend) error {
	p, err := s.requirePrimary(id)
	if err != nil {
		return err
	}
	if a.h, err = batch.ParseHeader(a.data); err != nil {
		return err
	}
	return p.append(a, false)
}

// append appends a batch, growing the file if necessary. It does that outside the lock, so that a
// hung disk does not block a failover. first is set for a held batch, which goes ahead of those
// still held.
func (p *primary) append(a pendingAppend, first bool) error {
	for {
		err := p.tryAppend(a, first)
		if !a.more || first { // also after an error, because the producer table may be queued
			p.flush()
		}
		if err == nil {
			return nil
		}
		var none *noSpaceError
		if !errors.As(err, &none) {
			return err
		}
		if err := p.s.deps.Store.MakeRoom(p.id, none.size); err != nil {
			if errors.Is(err, storage.ErrOverloaded) && len(p.feeds) > 0 {
				p.s.deps.RequestSeal(p.id, replication.ReasonNoQuorum)
			}
			return err
		}
	}
}

// flush starts to write and replicate what the segment has queued.
func (p *primary) flush() {
	p.s.deps.Store.Flush()
	for _, f := range p.feeds {
		f.to.flush()
	}
}

// maxListedControls bounds the control batches of an open segment that do not count as lag.
const maxListedControls = 4096

// noSpaceError means that the segment file must grow before the batch or the producer table fits.
type noSpaceError struct{ size int }

func (*noSpaceError) Error() string { return rangelog.ErrNoRoom.Error() }

// tryAppend checks a batch, and then appends, holds or deduplicates it. All of that happens under
// mu, so no other batch can come between a check and the append. first is set for a held batch
// whose turn has come.
func (p *primary) tryAppend(a pendingAppend, first bool) error {
	h, b, done := a.h, a.data, a.done
	p.mu.Lock()
	defer p.mu.Unlock()
	p.markActive()
	now := p.s.deps.Now()
	if err := p.checkAccepting(now, int64(len(b))); err != nil {
		return err
	}
	if err := p.checkOffsets(&h); err != nil {
		return err
	}
	// A retry cannot be recognized until the producer table has loaded (INV-P1), so batches are
	// held until then. While any are still held, a new batch queues after them, or it would
	// overtake them.
	if p.dedup.table == nil || (p.dedup.holding && !first) {
		return p.holdAppend(now, a)
	}
	if !p.checks.Admit(a.check, p.dedup.table, &h) {
		return condition.ErrNotAdmitted
	}
	if appendIt, err := p.checkSequence(now, &h, b, done); !appendIt {
		return err
	}
	// The table comes first. A segment only loses a suffix, so a replica that has the batch also
	// has the table, and the next primary can load it from there.
	if err := p.maybeWriteTable(now); err != nil {
		return err
	}
	if err := p.writeBatch(now, &h, b, done); err != nil {
		return err
	}
	// The table learns of the batch before it is committed, so that an early retry is not appended
	// again. That retry waits for the commit of this batch: see ackDuplicate.
	p.dedup.table.Record(p.id.Range, &h)
	p.checks.Record(a.check, &h, b)
	p.dedup.sinceTable += int64(len(b))
	if p.isCopied {
		p.unused += h.CountUnused()
	}
	p.meter.CountBatch(&h, b)
	p.unreported.records += int(h.Stored())
	p.unreported.bytes += len(b)
	p.addBytes(int64(len(b))) // exclude tables, which can be larger than a small segment
	return nil
}

// writeBatch stamps and appends a batch, and updates h to match. The caller must hold mu.
func (p *primary) writeBatch(now time.Time, h *batch.Header, b []byte, done func(wire.Appended, error)) error {
	size := int64(len(b))
	base, err := p.machine.AssignOffsets(h.Records)
	if err != nil {
		return err
	}
	// The wall clock was read once, when the segment was opened. Append times within a segment thus
	// never decrease, even if that clock is set back.
	at := max(p.clock+storage.Time(now.Sub(p.opened)), p.last)
	covered := p.slice
	if p.slice.Covers(h.Slice) { // never widen the slice of a split part
		covered = h.Slice
	}
	batch.Stamp(b, base, at, covered)
	if *h, err = batch.ParseHeader(b); err != nil {
		p.machine.ReleaseOffsets(base)
		return err
	}
	a := wire.Appended{Base: base, End: h.End(), AppendTime: at}
	err = p.s.deps.Store.QueueInRoom(p.id, h, b, func(err error) { p.onLocalSync(a.End, err) })
	if err != nil {
		// Neither the journal nor a follower has the batch, so the next batch can take its offsets.
		// Otherwise the segment would have a hole (INV-D4).
		p.machine.ReleaseOffsets(base)
		p.handleStoreError(now, err)
		if errors.Is(err, rangelog.ErrNoRoom) {
			return &noSpaceError{len(b)}
		}
		return err
	}
	p.rejectingSince = time.Time{}
	if p.stalledSince.IsZero() {
		p.stalledSince = now
	}
	p.waiters = append(p.waiters, waiter{a, b, now, done})
	p.inflight += size
	p.s.inflight.Add(size)
	p.last = at
	if h.Kind == batch.KindControl && len(p.dedup.written) < maxListedControls {
		p.dedup.written = append(p.dedup.written, base)
	}
	// The followers get the batch before the local fsync has finished. If this broker crashes and
	// loses it, no other record can take its offsets in this segment, because a restarted primary
	// never serves the segment again (INV-D5).
	p.queueForFollowers(shipped{base: base, end: a.End, data: b})
	p.tailCache.add(shipped{base: base, end: a.End, data: b})
	return nil
}

// handleStoreError updates the primary's state after the local store rejected an append. The caller
// must hold mu.
func (p *primary) handleStoreError(now time.Time, err error) {
	switch {
	case errors.Is(err, storage.ErrFenced), errors.Is(err, storage.ErrSealed),
		errors.Is(err, storage.ErrUnknownSegment), errors.Is(err, storage.ErrStorageFailed):
		p.machine.Stop(err) // fences and disk failures are permanent
	case errors.Is(err, storage.ErrDiskFull) && len(p.feeds) > 0 && now.Sub(p.opened) > diskFullDelay:
		p.s.deps.RequestSeal(p.id, replication.ReasonDrain) // another broker may have space
	case errors.Is(err, storage.ErrOverloaded) && p.rejectingSince.IsZero():
		p.rejectingSince = now
	}
}

// checkAccepting returns an error if the segment cannot accept size more bytes now. The caller must
// hold mu.
func (p *primary) checkAccepting(now time.Time, size int64) error {
	if now.Sub(p.maxBytesAt) >= time.Second {
		p.maxBytes, p.maxBytesAt = p.s.deps.SegmentMaxBytes(p.id.Range.Topic), now
	}
	switch {
	case p.fenced:
		return fmt.Errorf("segment %s: %w", p.id, storage.ErrFenced)
	case now.Before(p.drainUntil):
		return fmt.Errorf("segment %s is being sealed: %w", p.id, storage.ErrFenced)
	case p.maxBytes > 0 && p.bytes >= 2*p.maxBytes:
		return fmt.Errorf("segment %s has reached twice its maximum size and is not sealed yet: %w",
			p.id, storage.ErrFenced)
	case p.inflight+p.dedup.heldBytes > 0 && p.inflight+p.dedup.heldBytes+size > p.s.cfg.MaxInflight:
		return fmt.Errorf("segment %s has %d bytes in flight: %w",
			p.id, p.inflight+p.dedup.heldBytes, storage.ErrOverloaded)
	case p.s.inflight.Load() > p.s.cfg.MaxInflightAll:
		return fmt.Errorf("%d bytes are in flight on this broker: %w", p.s.inflight.Load(), storage.ErrOverloaded)
	}
	return nil
}

// RollBytes returns the size at which a range's segments are sealed. It is up to an eighth below
// the policy's maxBytes, so that evenly loaded ranges do not all pause at the same time.
func RollBytes(id storage.RangeID, maxBytes int64) int64 {
	const minStaggered = 16 << 20 // smaller segments have few batches, and soon drift apart
	if maxBytes < minStaggered {
		return maxBytes
	}
	step := int64(bits.Reverse16(uint16(id.Seq))) // spreads any number of consecutive ranges evenly
	return maxBytes - (maxBytes/8*step)>>16
}

// addBytes counts appended bytes, and signals once when the segment reaches RollBytes. The caller
// must hold mu.
func (p *primary) addBytes(size int64) {
	p.bytes += size
	if full := RollBytes(p.id.Range, p.maxBytes); full > 0 && p.bytes >= full && p.bytes-size < full {
		tasks.Notify(p.s.full)
	}
}

// queueForFollowers makes a batch ready for the followers. Called with mu held.
func (p *primary) queueForFollowers(b shipped) {
	if len(p.feeds) == 0 {
		return
	}
	if p.recent = append(p.recent, b); len(p.recent) > 1 {
		p.oneRecent[0].data = nil
	}
	for _, f := range p.feeds {
		f.Appended(b.end, int64(len(b.data)))
		f.enqueueIfPending(false)
	}
	p.trimRecent()
}

// trimRecent drops the batches that no follower on the live path needs. Called with mu held.
func (p *primary) trimRecent() {
	keep := p.machine.Next()
	for _, f := range p.feeds {
		if from, ok := f.RetainFrom(); ok {
			// An offline follower catches up on committed batches from the log. The uncommitted
			// batches stay in memory, because their quorum may depend on this follower.
			if f.to.offline.Load() {
				from = max(from, p.machine.Committed().Next())
			}
			keep = min(keep, from)
		}
	}
	n := 0
	for n < len(p.recent) && p.recent[n].end <= storage.EndBefore(keep) {
		p.recent[n].data = nil
		n++
	}
	if p.recent = p.recent[n:]; len(p.recent) == 0 {
		p.recent = p.oneRecent[:0]
	}
}

// onLocalSync handles the result of the local fsync of an append.
func (p *primary) onLocalSync(end storage.End, err error) {
	p.mu.Lock()
	if err != nil {
		// A failed fsync is never retried (INV-D8), so this primary assigns no more offsets.
		p.machine.MarkFailed(p.s.cfg.Self, err)
		p.machine.Stop(err)
		if len(p.feeds) == 0 {
			// Without followers, nothing can commit the waiting appends. They may have reached the
			// disk all the same, so their outcome is unknown.
			p.mu.Unlock()
			p.failWaiters(fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err))
			return
		}
		// The appends keep waiting. Either the followers commit them, or the sealed end decides
		// them.
		p.mu.Unlock()
		p.maybeRequestSeal()
		return
	}
	if p.tailCache.bytes > smallTailCacheBytes {
		p.trimTailCache()
	}
	// The disk has made progress. It can be stalled from now on only if more batches wait for it.
	p.stalledSince = p.s.deps.Now()
	if end == storage.EndBefore(p.machine.Next()) {
		p.stalledSince = time.Time{}
	}
	p.unlockAndNotify(p.confirmEnd(p.s.cfg.Self, end))
}

// confirmEnd records a replica's durable end, and removes and returns the waiters that are now
// committed. The caller must hold mu.
func (p *primary) confirmEnd(member storage.BrokerID, end storage.End) (ready []waiter) {
	before := p.machine.Committed()
	committed := p.machine.Confirm(member, end)
	if committed == before {
		return nil
	}
	p.sealRequested = false
	p.markCommitted()
	n := 0
	for n < len(p.waiters) && p.waiters[n].a.End <= committed {
		n++
	}
	return p.takeWaiters(n)
}

// takeWaiters removes and returns the first n waiters. The caller must hold mu.
func (p *primary) takeWaiters(n int) (taken []waiter) {
	taken, p.waiters = p.waiters[:n:n], p.waiters[n:]
	if len(p.waiters) == 0 {
		p.waiters = nil // or an idle segment would keep the request of its last append
	}
	size := int64(0)
	for i := range taken {
		size += int64(len(taken[i].data))
		taken[i].data = nil // the array outlives the waiter
	}
	p.inflight -= size
	p.s.inflight.Add(-size)
	if p.inflight == 0 && p.idle != nil {
		close(p.idle)
		p.idle = nil
	}
	return taken
}

// unlockAndNotify releases mu, completes the committed appends and then wakes consumers. The
// callbacks must not run under the lock.
func (p *primary) unlockAndNotify(ready []waiter) {
	watched := len(p.watchers) > 0
	p.mu.Unlock()
	if observe := p.s.deps.Committed; observe != nil && len(ready) > 0 {
		now := p.s.deps.Now()
		for i := range ready {
			observe(now.Sub(ready[i].since))
		}
	}
	for i := range ready {
		ready[i].done(ready[i].a, nil)
	}
	if !watched || len(ready) == 0 {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.watchers {
		c.Wake()
	}
}

// stopAppends fences the primary. It reports whether appends are waiting for the sealed end, and
// returns the final producer table.
func (p *primary) stopAppends() (waiting bool, table *history.Table) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.fenced = true
	if p.dedup.holding {
		p.dedup.cancelLoad()
	}
	p.machine.Stop(fmt.Errorf("segment %s: %w", p.id, storage.ErrFenced))
	p.recent, p.oneRecent[0].data, p.tailCache = nil, nil, tailCache{}
	for _, f := range p.feeds {
		f.leaveBacklog()
	}
	for c := range p.watchers {
		c.Wake()
	}
	return len(p.waiters) > 0, p.captureTable()
}

// resolveWaiters completes all waiting appends. Those within the sealed end get the outcome held,
// and the others storage.ErrFenced.
func (p *primary) resolveWaiters(end storage.End, held error) {
	var all []waiter
	withLock(&p.mu, func() { all = p.takeWaiters(len(p.waiters)) })
	for _, w := range all {
		if w.a.End <= end {
			w.done(w.a, held)
		} else {
			w.done(wire.Appended{}, fmt.Errorf("segment %s was sealed at %d, before this batch: %w",
				p.id, end, storage.ErrFenced))
		}
	}
}

// failWaiters fails all waiting appends with err.
func (p *primary) failWaiters(err error) {
	var all []waiter
	withLock(&p.mu, func() { all = p.takeWaiters(len(p.waiters)) })
	for _, w := range all {
		w.done(wire.Appended{}, err)
	}
}

// compactRecent copies the batches buffered for followers, so that they no longer pin the larger
// messages they arrived in. It returns their total size.
func (p *primary) compactRecent() (bytes int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i := range p.recent {
		if r := &p.recent[i]; !r.own {
			r.data, r.own = slices.Clone(r.data), true
		}
		bytes += int64(len(p.recent[i].data))
	}
	return bytes
}

// limitFollowerBuffers sets the maximum bytes buffered for each follower.
func (p *primary) limitFollowerBuffers(live int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, f := range p.feeds {
		f.SetLiveLimit(live)
	}
	p.trimRecent()
}

// checkTimeouts expires old appends, and requests a seal if the disk has failed or a commit is
// overdue.
func (p *primary) checkTimeouts(now time.Time, failed error) {
	p.mu.Lock()
	p.trimTailCache()
	p.trimRecent()
	if failed != nil {
		p.machine.Stop(failed)
	}
	// Held appends have no offsets yet, so they can be rejected as not stored.
	expired, why := p.dedup.takeExpired(now, p.s.cfg.ProduceDeadline)
	var old []waiter
	if len(p.waiters) > 0 {
		switch age := now.Sub(p.waiters[0].since); {
		case age > maxWaiterAge:
			n := slices.IndexFunc(p.waiters, func(w waiter) bool { return now.Sub(w.since) <= maxWaiterAge })
			if n < 0 {
				n = len(p.waiters)
			}
			old = p.takeWaiters(n)
		case age > p.s.cfg.ProduceDeadline && !p.fenced:
			p.machine.MarkLate()
		}
	}
	p.mu.Unlock()
	for _, w := range expired {
		w.done(wire.Appended{}, why)
	}
	// These appends are in the log, and a late quorum or a seal can still commit them.
	for _, w := range old {
		w.done(wire.Appended{}, fmt.Errorf("no quorum: %w", storage.ErrOutcomeUnknown))
	}
	p.maybeRequestSeal()
	p.maybeReplaceFollower(now)
}

// sealRequestInterval is the minimum time between repeated failover requests.
const sealRequestInterval = time.Second

// findFailoverReason returns why the range needs another primary, or "". A primary with a hung disk
// is replaced even if its followers form a quorum, before pending writes fill its memory. The
// caller must hold mu.
func (p *primary) findFailoverReason(now time.Time) replication.Reason {
	why, urgent, _ := p.machine.SealDue()
	late := func(since time.Time) bool { return !since.IsZero() && now.Sub(since) > p.s.cfg.ProduceDeadline }
	switch {
	case urgent:
		return why
	case len(p.feeds) > 0 && (late(p.stalledSince) || late(p.rejectingSince)):
		return replication.ReasonNoQuorum
	}
	return ""
}

// maybeRequestSeal asks the coordinator for a failover if one is needed.
func (p *primary) maybeRequestSeal() {
	p.mu.Lock()
	now := p.s.deps.Now()
	why := p.findFailoverReason(now)
	ask := why != "" && !p.fenced && (!p.sealRequested || now.Sub(p.sealRequestedAt) > sealRequestInterval)
	if ask {
		p.sealRequested, p.sealRequestedAt = true, now
		p.markActive() // to repeat the request
	}
	p.mu.Unlock()
	if ask {
		p.s.deps.RequestSeal(p.id, why)
	}
}

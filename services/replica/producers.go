package replica

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

// A producer that has no answer sends its batch again, and may meet another primary. So the first append to a segment waits until the table of producers was read
// that the range had at the recorded end of its last segment. It lies in front of the data of this one then, for those who come next.

const (
	// rememberFor is how long after the last segment was closed the producers of a range are known,
	// unless Config.ProducerExpiry is longer.
	rememberFor = time.Hour
	// tablePause is the longest one between two attempts to read it.
	tablePause = 250 * time.Millisecond
	// expiredTimeout bounds a read from the bucket for producers that have expired.
	expiredTimeout = 3 * time.Second
	// tablePage is how much is read at once to make a table.
	tablePage = 4 << 20
)

// kept is the table of a range at an end, from when this process was its primary.
type kept struct {
	id    storage.SegmentID
	end   storage.End
	table *producers.Table // nobody writes to it any more
	at    time.Time
}

// held is an append that waits for the table.
type held struct {
	h     batch.Header
	data  []byte
	since time.Time
	done  func(Appended, error)
}

// hold keeps an append back until the table was read. Called with mu held.
func (p *primary) hold(now time.Time, h *batch.Header, b []byte, done func(Appended, error)) error {
	if !p.holding {
		ctx, cancel := context.WithCancel(p.s.work.ctx)
		if !p.s.work.start(func(context.Context) { defer cancel(); p.begin(ctx) }) {
			cancel()
			return storage.ErrClosed
		}
		p.holding, p.giveUpTable = true, cancel
	}
	p.held = append(p.held, held{*h, b, now, done})
	p.heldBytes += int64(len(b))
	p.s.inflight.Add(int64(len(b)))
	return nil
}

// takeHeld takes the first n held appends out. Called with mu held.
func (p *primary) takeHeld(n int) (taken []held) {
	taken, p.held = p.held[:n:n], p.held[n:]
	for i := range taken {
		p.heldBytes -= int64(len(taken[i].data))
		p.s.inflight.Add(-int64(len(taken[i].data)))
	}
	return taken
}

// overdue takes out what was held for longer than the deadline, and says why. Called with mu held.
func (p *primary) overdue(now time.Time) ([]held, error) {
	n := 0
	for n < len(p.held) && now.Sub(p.held[n].since) > p.s.cfg.ProduceDeadline {
		n++
	}
	why := fmt.Errorf("what producers have written before cannot be read yet: %w", storage.ErrUnavailable)
	if p.untold != nil {
		why = fmt.Errorf("%w: %w", why, p.untold)
	}
	return p.takeHeld(n), why
}

// explainHold returns why appends wait for the table, or "". Called with mu held.
func (p *primary) explainHold() string {
	if p.table != nil || p.untold == nil {
		return ""
	}
	return "its last sealed segment is needed to detect duplicates: " + storage.Text(p.untold)
}

// begin reads the table and appends what was held meanwhile, in order.
func (p *primary) begin(ctx context.Context) {
	warnAt := p.s.deps.Now().Add(p.s.cfg.ProduceDeadline)
	table, err := p.s.tableBefore(ctx, p)
	backoff := pause.Backoff{First: firstPause, Most: tablePause}
	for wait := backoff.First; err != nil && ctx.Err() == nil; wait = backoff.After(wait) {
		p.mu.Lock()
		p.untold = err
		p.mu.Unlock()
		if now := p.s.deps.Now(); now.After(warnAt) {
			warnAt = now.Add(time.Minute)
			p.s.deps.Logger.WarnContext(ctx, "range is blocked: its last sealed segment cannot be read",
				"segment", p.id.String(), "error", err)
		}
		_ = pause.For(ctx, wait)
		table, err = p.s.tableBefore(ctx, p)
	}
	p.mu.Lock()
	p.table, p.sinceTable = table, p.s.cfg.TableEvery
	p.mu.Unlock()
	for cut := false; ; {
		p.mu.Lock()
		next := p.takeHeld(min(1, len(p.held)))
		if len(next) == 0 {
			p.holding = false
			p.mu.Unlock()
			return
		}
		p.mu.Unlock()
		err := fmt.Errorf("segment %s: %w", p.id, storage.ErrFenced)
		switch {
		case cut: // it may be of the same request as the one that comes back in parts, and have its keys
			err = fmt.Errorf("a batch before it is cut: %w", storage.ErrStaleRoute)
		case table != nil:
			err = p.append(next[0].h, next[0].data, next[0].done, true)
		}
		cut = cut || errors.Is(err, storage.ErrResplit)
		if err != nil {
			next[0].done(Appended{}, err)
		}
	}
}

// judge says whether a batch is to be appended: an error refuses it, and of a duplicate the caller is told the outcome of the original. Called with mu held.
func (p *primary) judge(now time.Time, h *batch.Header, done func(Appended, error)) (appendIt bool, err error) {
	verdict, at := p.table.Judge(h)
	switch verdict {
	case producers.Stale:
		return false, fmt.Errorf("batch %d of its producer: %w", h.Sequence, storage.ErrStaleSequence)
	case producers.Fenced:
		return false, fmt.Errorf("epoch %d of its producer: %w", h.Epoch, storage.ErrFencedProducer)
	case producers.Partly:
		return false, fmt.Errorf("batch %d of its producer: %w", h.Sequence, storage.ErrResplit)
	case producers.Duplicate:
		return false, p.repeat(now, h, at, done)
	}
	return true, nil
}

// repeat gives a duplicate the outcome of its original. Called with mu held.
func (p *primary) repeat(now time.Time, h *batch.Header, at producers.Place, done func(Appended, error)) error {
	end := storage.EndAfter(at.Last, 1)
	a := Appended{Base: end.Next() - storage.Offset(h.Records), End: end, AppendTime: at.AppendTime, Duplicate: true}
	here := at.Range == p.id.Range && at.Last >= p.base
	if here && end > p.machine.Committed() { // whoever asked first waits as well
		i := slices.IndexFunc(p.waiters, func(w waiter) bool { return w.a.End > end })
		if i < 0 {
			i = len(p.waiters)
		}
		p.waiters = slices.Insert(p.waiters, i, waiter{a: a, since: now, done: done})
		return nil
	}
	quorum := p.quorum
	if !p.s.work.start(func(ctx context.Context) { // what done does is not ours, and may take the lock
		if !here {
			if err := p.s.holds(ctx, at, quorum); err != nil {
				done(Appended{}, err)
				return
			}
		}
		done(a, nil)
	}) {
		return storage.ErrClosed
	}
	return nil
}

// tell writes the table into the segment, if it is due. Called with mu held.
func (p *primary) tell(now time.Time) error {
	if p.sinceTable < p.s.cfg.TableEvery {
		return nil
	}
	if p.table.Len() > 0 {
		b, err := p.table.Encode(p.slice)
		if err != nil {
			return err
		}
		h, err := batch.ParseHeader(b)
		if err != nil {
			return err
		}
		if err := p.put(now, &h, b, func(Appended, error) {}); err != nil {
			return err
		}
	}
	p.sinceTable = 0
	return nil
}

// keepTable remembers the table of a segment that is fenced, for its successors here. Called with mu held.
func (p *primary) keepTable() *kept {
	if p.table == nil || p.machine.Next() == p.base {
		return nil
	}
	return &kept{p.id, storage.EndBefore(p.machine.Next()), p.table, p.s.deps.Now()}
}

// forgetTables drops the tables that nobody needs any more.
func (s *Service) forgetTables(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id, k := range s.tables {
		if now.Sub(k.at) > rememberFor {
			delete(s.tables, id)
		}
	}
}

// tableBefore is the table with which the segment of a primary begins.
func (s *Service) tableBefore(ctx context.Context, p *primary) (*producers.Table, error) {
	t, err := s.deps.Topic(ctx, p.id.Range.Topic, func(t *metadata.Topic) bool { return t.Segment(p.id) != nil })
	if err != nil {
		return nil, err
	}
	// Clocks may be set: between two segments the coordinator's count, and from the opening on the time that has passed.
	now := t.Segment(p.id).CreateTime + storage.Time(s.deps.Now().Sub(p.opened))
	table, err := s.tableOf(ctx, t, t.Range(p.id.Range), p.id.Seq, now, map[storage.RangeID]*producers.Table{})
	if err != nil {
		return nil, err
	}
	return producers.Join(p.slice, table), nil
}

// tableOf is the table of a range at the end of its last segment with records before the one of this number; if there is none, that of its parents. known are those of
// ranges that were looked at: after splits and merges many ways lead to one.
func (s *Service) tableOf(ctx context.Context, t *metadata.Topic, r *metadata.Range, before uint32, now storage.Time, known map[storage.RangeID]*producers.Table) (*producers.Table, error) {
	for _, seg := range slices.Backward(r.Closed) {
		switch {
		case seg.ID.Seq >= before || !seg.HasData():
		case seg.CreateTime == 0, seg.DeleteTime() != 0, now-seg.SealTime > storage.Time(max(rememberFor, s.cfg.ProducerExpiry)): // a restore has brought it back, or retention takes it
			return producers.NewTable(), nil
		default:
			expired := len(seg.Replicas) == 0 && now-seg.SealTime > storage.Time(s.cfg.ProducerExpiry)
			return s.readTable(ctx, seg, expired)
		}
	}
	var all []*producers.Table
	for _, parent := range r.Parents {
		from, table := t.Range(parent.Range), known[parent.Range]
		if from == nil {
			continue
		}
		if table == nil {
			var err error
			if table, err = s.tableOf(ctx, t, from, from.NextSegment, now, known); err != nil {
				return nil, err
			}
			known[parent.Range] = table
		}
		all = append(all, table)
	}
	return producers.Join(r.Slice, all...), nil
}

// readTable is the table at the recorded end of a closed segment, and no other: a copy may hold more, of which nothing counts.
// If the producers have expired and the segment is evicted, they are read only as far as the bucket answers.
func (s *Service) readTable(ctx context.Context, seg *metadata.Segment, expired bool) (*producers.Table, error) {
	end, size, _ := seg.Remaining()
	s.mu.RLock()
	k := s.tables[seg.ID.Range]
	s.mu.RUnlock()
	if k != nil && k.id == seg.ID && k.end == end {
		return k.table, nil
	}
	// The table is written again and again: not all of a large segment has to be read.
	offsets := uint64(end.Next() - seg.Base)
	span := offsets
	if parts := size / uint64(s.cfg.TableEvery); parts > 2 {
		span = max(1, offsets/parts)
	}
	for {
		span = min(span, offsets)
		table, whole, err := s.scan(ctx, seg, end.Next()-storage.Offset(span), end, expired)
		if err != nil || whole || span == offsets {
			return table, err
		}
		span *= 2
	}
}

// scan makes the table of what lies between from and end. whole reports whether another table was among it.
func (s *Service) scan(ctx context.Context, seg *metadata.Segment, from storage.Offset, end storage.End,
	expired bool) (table *producers.Table, whole bool, err error) {
	table = producers.NewTable()
	var room []byte
	alloc := func(n int) []byte {
		room = slices.Grow(room[:0], n)
		return room[:n]
	}
	for end.Holds(from) {
		read, cancel := ctx, func() {}
		if expired {
			read, cancel = context.WithTimeout(ctx, expiredTimeout)
		}
		batches, _, err := s.deps.ReadClosed(read, seg, from, tablePage, alloc)
		cancel()
		if err != nil {
			if errors.Is(err, storage.ErrUnavailable) && !expired || ctx.Err() != nil {
				return nil, false, err
			}
			// No copy will ever verify, or the producers have expired: the range must not wait.
			// What is sent again of that part is stored again.
			s.deps.Logger.WarnContext(ctx, "producers of an unreadable segment are not known", "segment", seg.ID.String(), "error", err)
			return table, true, nil
		}
		for i := range batches {
			b := &batches[i]
			isTable, err := table.Read(seg.ID.Range, &b.Header, b.Data)
			if err != nil {
				return nil, false, fmt.Errorf("segment %s at %d: %w", seg.ID, b.Header.Base, err)
			}
			whole, from = whole || isTable, b.Header.End().Next()
		}
	}
	return table, whole, nil
}

// holds reports by nil that what lies at a place of a closed segment is as safe as if it was appended again: by as many disks, or in a bucket.
func (s *Service) holds(ctx context.Context, at producers.Place, quorum int) error {
	t, err := s.deps.Topic(ctx, at.Range.Topic, func(*metadata.Topic) bool { return true })
	if err != nil {
		return fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	}
	r := t.Range(at.Range)
	if r == nil || at.Last < r.Start { // retention has taken it since
		return nil
	}
	seg := r.SegmentAt(at.Last)
	if seg == nil {
		return fmt.Errorf("it was written to a segment that is not on record: %w", storage.ErrOutcomeUnknown)
	}
	end, _, _ := seg.Remaining()
	switch {
	case !end.Holds(at.Last):
		return fmt.Errorf("it was written, and given up with segment %s: %w", seg.ID, storage.ErrOutcomeUnknown)
	case seg.Object != nil, !seg.Thin && seg.SealReason != metadata.SealOperator:
		return nil
	}
	whole := 0
	for _, b := range seg.Replicas {
		if s.copyIsWhole(ctx, b, seg.ID, end) {
			whole++
		}
	}
	if whole < min(quorum, int(seg.Quorum)) {
		return fmt.Errorf("it was written, and so far lies on %d disks: %w", whole, storage.ErrOutcomeUnknown)
	}
	return nil
}

// copyIsWhole asks a broker whether its copy of a segment is sealed at an end.
func (s *Service) copyIsWhole(ctx context.Context, b storage.BrokerID, id storage.SegmentID, end storage.End) bool {
	if b == s.cfg.Self {
		info, err := s.deps.Store.Info(id)
		return err == nil && info.State == "sealed" && info.End == end && info.Damaged == nil
	}
	there, err := wire.NewRemote(s.deps.Peers, b)
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, answerIn)
	defer cancel()
	sealed, err := there.SealedAt(ctx, id)
	return err == nil && sealed == end
}

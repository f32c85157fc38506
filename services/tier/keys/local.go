package keys

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/keyindex"
)

const (
	// followInterval is how often new records are indexed. A lookup indexes up to catchUpBytes
	// itself, which saves later lookups from scanning them.
	followInterval = 250 * time.Millisecond
	catchUpBytes   = 4 << 20
	// maxEntries is the total size of the tables at which the larger ones are written out early.
	maxEntries = 8 * tableEntries
)

// localIndex indexes the segments of which this broker is the first live replica.
type localIndex struct {
	s       *Service
	pending *workSet[storage.SegmentID]
	tables  atomic.Int64
	entries atomic.Int64 // in all tables

	mu      sync.Mutex
	byTopic map[storage.TopicUID]map[storage.SegmentID]*segmentIndex
}

// segmentIndex covers a prefix of a segment: with runs, and then with a table.
type segmentIndex struct {
	busy   atomic.Bool // held by the one goroutine that may change the index or its files
	broken atomic.Bool // a run is missing or corrupt

	mu    sync.RWMutex
	runs  []runFile
	table *keyindex.Table // may be nil
}

func newLocalIndex(s *Service) *localIndex {
	return &localIndex{
		s: s, pending: newWorkSet[storage.SegmentID](),
		byTopic: map[storage.TopicUID]map[storage.SegmentID]*segmentIndex{},
	}
}

func (l *localIndex) find(id storage.SegmentID) *segmentIndex {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.byTopic[id.Range.Topic][id]
}

func (l *localIndex) findOrAdd(id storage.SegmentID) *segmentIndex {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byTopic[id.Range.Topic] == nil {
		l.byTopic[id.Range.Topic] = map[storage.SegmentID]*segmentIndex{}
	}
	if l.byTopic[id.Range.Topic][id] == nil {
		l.byTopic[id.Range.Topic][id] = &segmentIndex{}
	}
	return l.byTopic[id.Range.Topic][id]
}

// Discard stops the use of a segment's local index, and has it rebuilt if it is still needed.
func (s *Service) Discard(id storage.SegmentID) {
	x := s.local.find(id)
	if x == nil {
		return
	}
	x.broken.Store(true)
	if x.busy.CompareAndSwap(false, true) {
		s.local.clear(context.Background(), x) // or a restart would load its files again
		x.busy.Store(false)
	}
	s.local.pending.add(id)
}

// findSegment returns a segment from the cached metadata, or nil.
func (l *localIndex) findSegment(id storage.SegmentID) (*metadata.Range, *metadata.Segment) {
	if _, r := l.s.findRange(id.Range); r != nil {
		return r, r.Segment(id.Seq)
	}
	return nil, nil
}

// assignedSegments yields the segments of a topic that this broker must index.
func (l *localIndex) assignedSegments(t *metadata.Topic) iter.Seq[*metadata.Segment] {
	return func(yield func(*metadata.Segment) bool) {
		if on, _ := l.s.readSetting(t); !on {
			return
		}
		for _, r := range t.Ranges() {
			for _, seg := range append(slices.Clip(r.Sealed), r.Open) {
				if l.isAssigned(seg) && !yield(seg) {
					return
				}
			}
		}
	}
}

func (l *localIndex) isAssigned(seg *metadata.Segment) bool {
	return seg != nil && seg.DeleteTime() == 0 && l.s.indexerOf(seg) == l.s.topics.Self
}

// findBacklog returns the committed offsets of a segment that are not indexed.
func (l *localIndex) findBacklog(seg *metadata.Segment) keyindex.Span {
	backlog := spanOf(seg)
	if seg.State == metadata.SegmentOpen {
		end, _ := l.s.deps.Committed(seg.ID) // 0 while it is being opened or sealed
		backlog.To = end.Next()
	}
	if x := l.find(seg.ID); x != nil {
		x.mu.RLock()
		defer x.mu.RUnlock()
		for _, run := range x.runs {
			if run.From != backlog.From { // a file did not survive a crash
				x.broken.Store(true)
			}
			backlog.From = run.To
		}
		if x.broken.Load() {
			backlog.From = seg.Base
		} else if x.table != nil {
			backlog.From = x.table.To
		}
	}
	return backlog
}

// reconcile schedules the segments of a topic that need indexing, and removes unneeded indexes. It
// reports whether it could remove all of them.
func (l *localIndex) reconcile(ctx context.Context, t *metadata.Topic) bool {
	for seg := range l.assignedSegments(t) {
		if seg.State == metadata.SegmentOpen || l.findBacklog(seg).Len() > 0 {
			l.findOrAdd(seg.ID)
			l.pending.add(seg.ID)
		}
	}
	l.scheduleTables(t.UID) // those of sealed segments must be written out
	_, off := l.s.readSetting(t)
	return l.removeIf(ctx, t.UID, func(id storage.SegmentID) bool {
		r := t.Range(id.Range)
		if r == nil || id.Seq >= r.NextSegment { // the metadata is older than the file
			return false
		}
		seg := r.Segment(id.Seq)
		return off || seg == nil || seg.DeleteTime() != 0 || !slices.Contains(seg.Replicas, l.s.topics.Self)
	})
}

// scheduleTables schedules a topic's segments that have a table.
func (l *localIndex) scheduleTables(uid storage.TopicUID) {
	for id, x := range l.listIndexes(uid) {
		if x.hasTable() {
			l.pending.add(id)
		}
	}
}

func (l *localIndex) listIndexes(uid storage.TopicUID) map[storage.SegmentID]*segmentIndex {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.byTopic[uid])
}

func (l *localIndex) listTopics() []storage.TopicUID {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Collect(maps.Keys(l.byTopic))
}

func (x *segmentIndex) hasTable() bool {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return x.table != nil
}

// removeDeletedTopics removes the indexes of the deleted topics among those that are due. It
// returns the topics that it could not finish.
func (l *localIndex) removeDeletedTopics(ctx context.Context, due watch.Changes) (left []storage.TopicUID) {
	uids := due.Topics
	if due.All {
		uids = l.listTopics()
	}
	for _, uid := range uids {
		name := metadata.Name{Segment: storage.SegmentID{Range: storage.RangeID{Topic: uid}}, OfTopic: true}
		if why, _ := l.s.topics.ObsoleteReason(name); why != "" &&
			!l.removeIf(ctx, uid, func(storage.SegmentID) bool { return true }) {
			left = append(left, uid)
		}
	}
	return left
}

// removeIf removes indexes of a topic. It returns false if it has left a busy one to a later call.
func (l *localIndex) removeIf(ctx context.Context, uid storage.TopicUID, unneeded func(storage.SegmentID) bool) bool {
	done := true
	for id, x := range l.listIndexes(uid) {
		if !unneeded(id) {
			continue
		}
		if !x.busy.CompareAndSwap(false, true) { // it stays busy, so that it stays empty
			done = false
			continue
		}
		l.clear(ctx, x)
		l.mu.Lock()
		delete(l.byTopic[uid], id)
		if len(l.byTopic[uid]) == 0 {
			delete(l.byTopic, uid)
		}
		l.mu.Unlock()
	}
	return done
}

// clear empties an index that the caller has marked as busy.
func (l *localIndex) clear(ctx context.Context, x *segmentIndex) {
	lock := locks.Acquire(&x.mu)
	defer lock.Release()
	runs := x.runs
	x.runs = nil
	l.dropTable(x)
	x.broken.Store(false)
	lock.Release()
	for _, run := range runs {
		l.removeFile(ctx, run.name)
	}
}

// run indexes the pending segments in rounds: first the open ones, and then for a while the sealed
// ones, newest first.
func (l *localIndex) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-l.pending.added:
		}
		open, sealed := l.takePending()
		behind := false
		for _, seg := range open {
			behind = l.tryStep(ctx, seg.ID, int(l.s.deps.MaxEntries)/max(1, int(l.tables.Load()))) || behind
			if l.findBacklog(seg).Len() > 0 {
				l.pending.add(seg.ID)
			}
		}
		began := time.Now()
		for _, seg := range sealed {
			l.pending.add(seg.ID)
			for more := true; more && time.Since(began) < followInterval; {
				at := time.Now()
				more = l.tryStep(ctx, seg.ID, 0)
				l.s.deps.Yield(ctx, at)
			}
		}
		if !behind {
			_ = pause.For(ctx, followInterval-time.Since(began)) // the loop ends with ctx
		}
	}
}

// takePending returns the segments that may have work. While memory is short, those include the
// idle ones, whose tables may have to be written out.
func (l *localIndex) takePending() (open, sealed []*metadata.Segment) {
	if l.entries.Load() > l.s.deps.MaxEntries {
		for _, uid := range l.listTopics() {
			l.scheduleTables(uid)
		}
	}
	for _, id := range l.pending.takeAll() {
		_, seg := l.findSegment(id)
		x := l.find(id)
		if x == nil || seg == nil {
			continue
		}
		if seg.State == metadata.SegmentOpen {
			open = append(open, seg)
		} else if x.hasTable() || (l.isAssigned(seg) && l.findBacklog(seg).Len() > 0) {
			sealed = append(sealed, seg)
		}
	}
	slices.SortFunc(sealed, func(a, b *metadata.Segment) int { return cmp.Compare(b.SealTime, a.SealTime) })
	return open, sealed
}

// tryStep is step for the background job. A panic can leave a table that lacks some keys, which
// would hide their records, so the segment's index is then rebuilt.
func (l *localIndex) tryStep(ctx context.Context, id storage.SegmentID, share int) (more bool) {
	started := false
	returned := jobs.Try(ctx, jobs.Topic(id.Range.Topic), func() {
		started = true
		more = l.step(ctx, id, share)
	})
	if started && !returned {
		if x := l.find(id); x != nil {
			x.broken.Store(true)
		}
	}
	return more
}

// step indexes a part of a segment, and reports whether to continue at once. share is how many
// entries its table may keep while memory is short.
func (l *localIndex) step(ctx context.Context, id storage.SegmentID, share int) (more bool) {
	r, seg := l.findSegment(id)
	x := l.find(id)
	if x == nil || seg == nil || ctx.Err() != nil {
		return false
	}
	if l.s.failed.has(id) || l.s.deps.DiskFull() {
		return false
	}
	// Only the goroutine that has set busy changes the index, so it reads x.table without the lock.
	if !x.busy.CompareAndSwap(false, true) {
		return false
	}
	defer x.busy.Store(false)
	backlog := l.findBacklog(seg)
	if x.broken.Load() {
		l.s.deps.Logger.WarnContext(ctx, "rebuilding a missing or corrupt key index file", "segment", id.String())
		l.clear(ctx, x)
		return true
	}
	if x.table == nil {
		if backlog.Len() == 0 {
			return false
		}
		lock := locks.Acquire(&x.mu)
		defer lock.Release()
		x.table = keyindex.NewTable(r.KeySlice(), backlog.From)
		l.tables.Add(1)
		lock.Release()
	}
	scanned, err := l.extend(ctx, seg, x, backlog.To, stepBytes)
	if seg.State == metadata.SegmentOpen {
		err = nil // a primary that cannot read its segment has it sealed
	}
	more = scanned > 0 && x.table.To < backlog.To
	// The table is written to a file when it takes too much memory, or will not grow any more.
	exceedsShare := x.table.Entries() > share && l.entries.Load() > l.s.deps.MaxEntries
	isFull := x.table.Entries() >= tableEntries || exceedsShare
	isComplete := seg.State != metadata.SegmentOpen && !more
	if isFull || isComplete || err != nil {
		err = errors.Join(err, l.flush(ctx, id, x))
	}
	if err != nil {
		l.s.failed.add(id)
		l.s.warn(ctx, "segment "+id.String(), err)
	}
	return more && err == nil
}

// flush replaces the table with a run. It drops the table after a failure too, to bound memory.
func (l *localIndex) flush(ctx context.Context, id storage.SegmentID, x *segmentIndex) (err error) {
	runs := x.runs
	if x.table.Len() > 0 {
		var run runFile
		if run, err = l.writeFile(ctx, id, x.table); err == nil {
			runs = append(runs, run)
		}
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.runs = runs
	l.dropTable(x)
	return err
}

// dropTable is called with x.mu held.
func (l *localIndex) dropTable(x *segmentIndex) {
	if x.table != nil {
		l.entries.Add(-int64(x.table.Entries()))
		l.tables.Add(-1)
		x.table = nil
	}
}

// extend is Service.scan for an index that the caller has marked as busy.
func (l *localIndex) extend(
	ctx context.Context, seg *metadata.Segment, x *segmentIndex, end storage.Offset, maxBytes int,
) (scanned int, err error) {
	had := x.table.Entries()
	scanned, err = l.s.scan(ctx, seg, x.table, &x.mu, end, maxBytes)
	l.entries.Add(int64(x.table.Entries() - had))
	return scanned, err
}

// narrowByTable advances q by the table, and returns the runs of the same moment.
func (x *segmentIndex) narrowByTable(q *keyindex.Query) []runFile {
	x.mu.RLock()
	defer x.mu.RUnlock()
	if x.table != nil {
		x.table.Narrow(q)
	}
	return x.runs
}

// narrow advances q as far as the index of one segment allows.
func (l *localIndex) narrow(ctx context.Context, id storage.SegmentID, q *keyindex.Query) {
	x := l.find(id)
	if x == nil || x.broken.Load() {
		return
	}
	l.catchUp(ctx, id, x)
	for {
		runs := x.narrowByTable(q)
		i := slices.IndexFunc(runs, func(run runFile) bool { return q.IsIn(run.Span) })
		if i < 0 {
			return
		}
		if err := runs[i].Narrow(q, l.s.blocks.loader(q, runs[i].name, l.fileReader(runs[i].name))); err != nil {
			l.s.warn(ctx, runs[i].name, err)
			if !errors.Is(err, storage.ErrOverloaded) {
				x.broken.Store(true)
				l.pending.add(id)
			}
		}
		if q.IsIn(runs[i].Span) {
			return
		}
	}
}

// catchUp extends the table of an open segment, unless another goroutine is doing so.
func (l *localIndex) catchUp(ctx context.Context, id storage.SegmentID, x *segmentIndex) {
	_, seg := l.findSegment(id)
	if seg == nil || seg.State != metadata.SegmentOpen {
		return
	}
	if backlog := l.findBacklog(seg); backlog.Len() > 0 && x.busy.CompareAndSwap(false, true) {
		defer x.busy.Store(false)
		if x.table != nil && l.entries.Load() < l.s.deps.MaxEntries+tableEntries {
			_, _ = l.extend(ctx, seg, x, backlog.To, catchUpBytes) // the reader scans the rest
		}
	}
}

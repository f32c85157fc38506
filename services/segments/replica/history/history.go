// Package history reconstructs the producer table of a range from its sealed segments, so that a
// new primary can deduplicate retries.
//
// It starts no goroutines. Its only state is a cache in memory.
package history

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/producers"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

const (
	// MinWindow is how long after the last seal a range remembers its producers, unless
	// Config.ProducerExpiry is longer.
	MinWindow = time.Hour
	// expiredTimeout bounds a read from the bucket for producers that have expired.
	expiredTimeout = 3 * time.Second
	// askTableTimeout bounds the request for the previous primary's table.
	askTableTimeout = 250 * time.Millisecond
	// intactTimeout bounds the query for the state of another broker's replica.
	intactTimeout = 700 * time.Millisecond
)

// PageBytes is the read size while loading a table.
var PageBytes = sizes.Get("replica.history-page-bytes", 4<<20)

// Config holds the settings of replica.Config with the same names.
type Config struct {
	Self               storage.BrokerID
	TableIntervalBytes int64
	ProducerExpiry     time.Duration
}

// Deps holds the collaborators of replica.Deps with the same names.
type Deps struct {
	Store      *rangelog.Store
	Logger     *slog.Logger
	Peers      *rpc.Peers
	Topic      func(ctx context.Context, uid storage.TopicUID, until func(*metadata.Topic) bool) (*metadata.Topic, error)
	ReadSealed func(
		ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte,
	) ([]reader.Batch, storage.End, error)
	ReadFolded func(context.Context, *metadata.Segment) (metadata.Page, error)
	Now        func() time.Time
}

// Table is the producer table at the end of a segment that this process was the primary of.
type Table struct {
	ID        storage.SegmentID
	End       storage.End
	Producers *producers.Table // immutable
	At        time.Time
}

// History loads producer tables. It is safe for concurrent use.
type History struct {
	cfg  Config
	deps Deps

	mu     sync.RWMutex
	tables map[storage.RangeID]*Table // from the last segment of each range that this process was the primary of
}

// New returns a history. It does no I/O.
func New(cfg Config, deps Deps) *History {
	return &History{cfg: cfg, deps: deps, tables: map[storage.RangeID]*Table{}}
}

// CacheTable saves the final table of a fenced segment, so that its successor need not read it
// back.
func (h *History) CacheTable(k *Table) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.tables[k.ID.Range] = k
}

// FindCached returns the table of a segment at exactly end, or nil.
func (h *History) FindCached(id storage.SegmentID, end storage.End) *producers.Table {
	h.mu.RLock()
	k := h.tables[id.Range]
	h.mu.RUnlock()
	if k != nil && k.ID == id && k.End == end {
		return k.Producers
	}
	return nil
}

// askPrimary returns the table that a segment's primary has cached, or nil. Reading it from a large
// segment would block the range for hundreds of milliseconds at each roll. After a failover, the
// primary would only delay that read.
func (h *History) askPrimary(ctx context.Context, seg *metadata.Segment, end storage.End) *producers.Table {
	planned := []metadata.SealReason{
		metadata.SealSize, metadata.SealAge, metadata.SealFlush, metadata.SealSplit, metadata.SealMerge,
		metadata.SealDrain, metadata.SealBalance,
	}
	if len(seg.Replicas) == 0 || seg.Primary() == h.cfg.Self || !slices.Contains(planned, seg.SealReason) {
		return nil
	}
	remote, err := wire.NewRemote(h.deps.Peers, seg.Primary())
	if err != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, askTableTimeout)
	defer cancel()
	table, _ := remote.Producers(ctx, seg.ID, end) // the segment itself has the same information
	return table
}

// EvictTables drops cached tables that are older than MinWindow.
func (h *History) EvictTables(now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for id, k := range h.tables {
		if now.Sub(k.At) > MinWindow {
			delete(h.tables, id)
		}
	}
}

// LoadInitialTable returns the producer table with which a segment starts. opened is when its
// primary opened it.
func (h *History) LoadInitialTable(
	ctx context.Context, id storage.SegmentID, slice storage.Slice, opened time.Time,
) (*producers.Table, error) {
	t, err := h.deps.Topic(ctx, id.Range.Topic, func(t *metadata.Topic) bool { return t.Segment(id) != nil })
	if err != nil {
		return nil, err
	}
	// Wall clocks can jump, so use the coordinator's timestamps plus the monotonic time since the
	// open.
	now := t.Segment(id).CreateTime + storage.Time(h.deps.Now().Sub(opened))
	table, err := h.loadRangeTable(ctx, t, t.Range(id.Range), id.Seq, now, map[storage.RangeID]*producers.Table{})
	if err != nil {
		return nil, err
	}
	return producers.Join(slice, table), nil
}

// Window returns how long after the last seal a range remembers its producers.
func (h *History) Window() time.Duration { return max(MinWindow, h.cfg.ProducerExpiry) }

// LoadTable returns the read-only producer table that precedes a segment, which need not exist. The
// earlier segments of its range must be sealed in t.
func (h *History) LoadTable(ctx context.Context, t *metadata.Topic, next storage.SegmentID) (*producers.Table, error) {
	now := storage.Time(h.deps.Now().UnixNano())
	return h.loadRangeTable(ctx, t, t.Range(next.Range), next.Seq, now, map[storage.RangeID]*producers.Table{})
}

// loadRangeTable returns the table at the end of the range's last non-empty segment before the
// given sequence number, or else the merged tables of its parents. known memoizes the results,
// because splits and merges create many paths to one ancestor.
func (h *History) loadRangeTable(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, before uint32, now storage.Time,
	known map[storage.RangeID]*producers.Table,
) (*producers.Table, error) {
	if r.Partition.Copied { // it has no producers, and its parents are copied too
		return producers.NewTable(), nil
	}
	if table, err := h.loadLastTable(ctx, t, r.Sealed, before, now); table != nil || err != nil {
		return table, err
	}
	var all []*producers.Table
	for _, parent := range r.Parents {
		from, table := t.Range(parent.Range), known[parent.Range]
		if from == nil {
			continue
		}
		if table == nil {
			var err error
			if table, err = h.loadRangeTable(ctx, t, from, from.NextSegment, now, known); err != nil {
				return nil, err
			}
			known[parent.Range] = table
		}
		all = append(all, table)
	}
	return producers.Join(r.Slice, all...), nil
}

// loadLastTable returns the table of the last non-empty segment before a seq, or nil if there is
// none.
func (h *History) loadLastTable(
	ctx context.Context, t *metadata.Topic, entries []*metadata.Segment, before uint32, now storage.Time,
) (*producers.Table, error) {
	expires := !t.Transactions.Has(topicconfig.Output) // lanes do not (INV-X2)
	for _, seg := range slices.Backward(entries) {
		switch {
		case seg.ID.Seq >= before || seg.CountWithData() == 0:
		case seg.CreateTime == 0, seg.DeleteTime() != 0, seg.Compacted() != nil,
			expires && now-seg.SealTime > storage.Time(h.Window()):
			// Restored, deleted or too old. Compaction spares a segment whose table is still
			// needed.
			return producers.NewTable(), nil
		case seg.Folded() != nil: // the newest segment is never folded, but it can be declared lost
			p, err := h.deps.ReadFolded(ctx, seg)
			if err != nil {
				return nil, err
			}
			if table, err := h.loadLastTable(ctx, t, p.Segments(), before, now); table != nil || err != nil {
				return table, err
			}
		default:
			// An evicted segment has no lanes, so a write need not wait for the bucket.
			expired := len(seg.Replicas) == 0 && now-seg.SealTime > storage.Time(h.cfg.ProducerExpiry)
			return h.readTable(ctx, seg, expired)
		}
	}
	return nil, nil
}

// readTable returns the table at exactly the sealed end of a segment, ignoring any excess data in a
// replica. If the producers have expired and the segment is evicted, the read is best effort.
func (h *History) readTable(
	ctx context.Context, seg *metadata.Segment, expired bool,
) (*producers.Table, error) {
	end, size, _ := seg.Remaining()
	if table := h.FindCached(seg.ID, end); table != nil {
		return table, nil
	}
	if size > uint64(PageBytes) {
		if table := h.askPrimary(ctx, seg, end); table != nil {
			return table, nil
		}
	}
	// The table is rewritten periodically, so the tail of a large segment is enough.
	offsets := uint64(end.Next() - seg.Base)
	span := offsets
	if parts := size / uint64(h.cfg.TableIntervalBytes); parts > 2 {
		span = max(1, offsets/parts)
	}
	for {
		span = min(span, offsets)
		table, isComplete, err := h.scanProducers(ctx, seg, end.Next()-storage.Offset(span), end, expired)
		if err != nil || isComplete || span == offsets {
			return table, err
		}
		span *= 2
	}
}

// scanProducers builds a table from the batches between from and end. isComplete reports whether
// they included a stored table.
func (h *History) scanProducers(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, end storage.End,
	expired bool,
) (table *producers.Table, isComplete bool, err error) {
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
		batches, _, err := h.deps.ReadSealed(read, seg, from, PageBytes, alloc)
		cancel()
		if err != nil {
			if (errors.Is(err, storage.ErrUnavailable) && !expired) || ctx.Err() != nil {
				return nil, false, err
			}
			// The data is permanently unreadable or the producers have expired, so do not block the
			// range. Retries of these batches will be stored twice.
			h.deps.Logger.WarnContext(ctx, "cannot load producers from an unreadable segment; duplicates are possible",
				"segment", seg.ID.String(), "error", err)
			return table, true, nil
		}
		for i := range batches {
			b := &batches[i]
			isTable, err := table.Read(seg.ID.Range, &b.Header, b.Data)
			if err != nil {
				return nil, false, fmt.Errorf("segment %s at %d: %w", seg.ID, b.Header.Base, err)
			}
			isComplete, from = isComplete || isTable, b.Header.End().Next()
		}
	}
	return table, isComplete, nil
}

// ErrDeclaredLost is a result of CheckDurable.
var ErrDeclaredLost = fmt.Errorf("the batch was written, but declared lost: %w", storage.ErrOutcomeUnknown)

// CheckDurable returns nil if a batch in a sealed segment is as durable as a new append would be:
// on as many disks, or in a bucket.
func (h *History) CheckDurable(ctx context.Context, at producers.Location, quorum int) error {
	t, err := h.deps.Topic(ctx, at.Range.Topic, func(*metadata.Topic) bool { return true })
	if err != nil {
		return fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	}
	r := t.Range(at.Range)
	if r == nil || at.Last < r.Start { // retention has deleted it
		return nil
	}
	seg := r.SegmentAt(at.Last)
	if seg == nil {
		return fmt.Errorf("the batch was written to a segment that is not in the metadata: %w",
			storage.ErrOutcomeUnknown)
	}
	end, _, _ := seg.Remaining()
	switch {
	case !end.Holds(at.Last):
		return fmt.Errorf("segment %s: %w", seg.ID, ErrDeclaredLost)
	case seg.Location() != nil, !seg.BelowQuorum && seg.SealReason != metadata.SealOperator:
		return nil
	}
	intact := 0
	for _, b := range seg.Replicas {
		if h.isReplicaIntact(ctx, b, seg.ID, end) {
			intact++
		}
	}
	if intact < min(quorum, int(seg.Quorum)) {
		return fmt.Errorf("the batch was written, but only to %d replicas so far: %w",
			intact, storage.ErrOutcomeUnknown)
	}
	return nil
}

// isReplicaIntact reports whether a broker has an undamaged replica that is sealed at end.
func (h *History) isReplicaIntact(
	ctx context.Context, b storage.BrokerID, id storage.SegmentID, end storage.End,
) bool {
	if b == h.cfg.Self {
		info, err := h.deps.Store.Info(id)
		return err == nil && info.State == "sealed" && info.End == end && info.Damaged == nil
	}
	remote, err := wire.NewRemote(h.deps.Peers, b)
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, intactTimeout)
	defer cancel()
	sealed, err := remote.SealedAt(ctx, id)
	return err == nil && sealed == end
}

package router

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/timeindex"
	"github.com/malachilog/malachi/tiering/coldread"
)

// Read returns committed batches of a segment, and its readable end: the committed end if it is
// open, and otherwise the sealed end minus any lost tail. An open segment is read at its primary. A
// sealed one is read from any replica, or from its object.
func (r *Router) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, storage.End, error) {
	if seg.State == metadata.SegmentOpen {
		return r.readOpen(ctx, seg, from, maxBytes, alloc)
	}
	limit, _, _ := seg.Remaining()
	got, err := trySources(ctx, r.orderSources(seg),
		func(ctx context.Context, b storage.BrokerID) ([]reader.Batch, error) {
			got, err := r.readSource(ctx, b, seg, from, limit, maxBytes, alloc)
			if err == nil && len(got) == 0 && b != theObject {
				err = fmt.Errorf("the replica on broker %s is incomplete: %w", b, storage.ErrUnavailable)
			}
			return got, err
		})
	if err != nil {
		return nil, 0, err
	}
	return got, limit, nil
}

// trySources returns the first successful read. If replicas follow the object, it gets only a
// replica's timeout, so that a hung bucket cannot hide them. After that timeout it is tried again
// last, because the bucket may only be slow.
func trySources[T any](
	ctx context.Context, sources []storage.BrokerID, read func(context.Context, storage.BrokerID) (T, error),
) (none T, _ error) {
	var errs []error
	for i := 0; i < len(sources); i++ {
		attempt, cancel := ctx, func() {}
		if sources[i] == theObject && i < len(sources)-1 {
			attempt, cancel = context.WithTimeout(ctx, wire.ReadTimeout)
		}
		got, err := read(attempt, sources[i])
		timedOut := attempt.Err() != nil
		cancel()
		if err == nil {
			return got, nil
		}
		errs = append(errs, err)
		if ctx.Err() != nil {
			break
		}
		if timedOut {
			sources = append(sources, theObject)
		}
	}
	return none, joinReadErrors(errs)
}

// joinReadErrors combines the errors of all sources. The result is retriable unless every source is
// corrupt or definitely missing (coldread.ErrGone): an unreachable replica does not prove data
// loss. If a source is corrupt, a replica that is not on its broker is missing too, because it has
// nothing to be repaired from.
func joinReadErrors(errs []error) error {
	if len(errs) == 0 {
		return fmt.Errorf("the metadata lists no replica and no object: %w", storage.ErrUnavailable)
	}
	isCorrupt := func(err error) bool {
		return errors.Is(err, storage.ErrCorrupt) || errors.Is(err, storage.ErrDamaged)
	}
	if slices.ContainsFunc(errs, isCorrupt) {
		errs = slices.DeleteFunc(errs, func(err error) bool {
			return errors.Is(err, storage.ErrUnknownSegment) && !isCorrupt(err)
		})
	}
	for _, err := range errs {
		if !isCorrupt(err) && !errors.Is(err, coldread.ErrGone) {
			return fmt.Errorf("no replica is readable: %w: %w", storage.ErrUnavailable, errors.Join(errs...))
		}
	}
	return errors.Join(errs...)
}

// theObject stands for a segment's object in a list of brokers. No broker has this ID.
const theObject storage.BrokerID = 0

// orderSources returns the replicas of a segment with this broker first, and then those in its
// zone. The object precedes impaired brokers, because each read would wait for their timeout.
func (r *Router) orderSources(seg *metadata.Segment) []storage.BrokerID {
	distance := func(b storage.BrokerID) int {
		switch {
		case b == theObject:
			return 3
		case b == r.cfg.Self:
			return 0
		case r.deps.Impaired(b):
			return 4
		case r.deps.Near(b):
			return 1
		}
		return 2
	}
	all := slices.Clone(seg.Replicas)
	if seg.Object != nil && r.deps.Cold != nil {
		all = append(all, theObject)
	}
	slices.SortStableFunc(all, func(a, b storage.BrokerID) int { return cmp.Compare(distance(a), distance(b)) })
	return all
}

// chooseTimeout returns the timeout of a remote read. An impaired broker gets less, because it will
// probably not respond.
func (r *Router) chooseTimeout(b storage.BrokerID) time.Duration {
	if r.deps.Impaired(b) {
		return wire.ReadTimeout / 5
	}
	return wire.ReadTimeout
}

func (r *Router) readSource(
	ctx context.Context, b storage.BrokerID, seg *metadata.Segment, from storage.Offset, limit storage.End,
	maxBytes int,
	alloc func(n int) []byte,
) ([]reader.Batch, error) {
	if b == theObject {
		return r.deps.Cold.Read(ctx, seg, from, limit, maxBytes, alloc)
	}
	if b == r.cfg.Self {
		got, err := r.deps.Store.Read(seg.ID, from, limit, maxBytes, alloc)
		if errors.Is(err, storage.ErrCorrupt) || errors.Is(err, storage.ErrUnknownSegment) {
			r.deps.Damaged(seg.ID)
		}
		return got, err
	}
	got, _, err := r.readRemote(ctx, b, &intrav1.ReadRequest{
		Segment: rpc.SegmentKey(seg.ID), From: uint64(from), Limit: uint64(limit), MaxBytes: uint32(maxBytes),
	})
	return got, err
}

func (r *Router) readRemote(
	ctx context.Context, b storage.BrokerID, req *intrav1.ReadRequest,
) ([]reader.Batch, storage.End, error) {
	remote, err := wire.NewRemote(r.deps.Peers, b)
	if err != nil {
		return nil, 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, r.chooseTimeout(b))
	defer cancel()
	defer r.awaitTurn(ctx, b, max(int64(req.GetMaxBytes()), usualBatchBytes))()
	return remote.Read(ctx, req)
}

func (r *Router) readOpen(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, storage.End, error) {
	if seg.Primary() == r.cfg.Self {
		got, committed, err := r.deps.Local.ReadCommitted(seg.ID, from, storage.EndBefore(storage.MaxOffset), maxBytes,
			alloc)
		if errors.Is(err, storage.ErrUnknownSegment) {
			return nil, storage.EndBefore(seg.Base), nil // in the metadata, but not opened yet
		}
		r.reportPrimaryFailure(seg.ID, err)
		return got, committed, err
	}
	got, committed, err := r.readRemote(ctx, seg.Primary(), &intrav1.ReadRequest{
		Segment:  rpc.SegmentKey(seg.ID),
		Open:     true,
		From:     uint64(from),
		Limit:    uint64(storage.MaxOffset),
		MaxBytes: uint32(maxBytes),
	})
	r.reportPrimaryFailure(seg.ID, err)
	switch {
	case errors.Is(err, storage.ErrUnknownSegment):
		return nil, storage.EndBefore(seg.Base), nil // in the metadata, but not opened yet
	case errors.Is(err, storage.ErrBeyondEnd):
		committed, cerr := r.Committed(ctx, seg)
		return nil, committed, cerr
	}
	return got, committed, err
}

// OffsetAt returns the first offset of a segment that was appended at or after a time.
func (r *Router) OffsetAt(ctx context.Context, seg *metadata.Segment, at storage.Time) (storage.Offset, error) {
	if seg.State == metadata.SegmentOpen {
		return r.offsetAt(ctx, seg.Primary(), seg, at)
	}
	return trySources(ctx, r.orderSources(seg), func(ctx context.Context, b storage.BrokerID) (storage.Offset, error) {
		return r.offsetAt(ctx, b, seg, at)
	})
}

func (r *Router) offsetAt(
	ctx context.Context, b storage.BrokerID, seg *metadata.Segment, at storage.Time,
) (storage.Offset, error) {
	if b == theObject {
		return r.deps.Cold.OffsetAt(ctx, seg, at)
	}
	if b == r.cfg.Self {
		return r.deps.Local.OffsetAt(seg.ID, at)
	}
	remote, err := wire.NewRemote(r.deps.Peers, b)
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, r.chooseTimeout(b))
	defer cancel()
	return remote.OffsetAt(ctx, seg.ID, at)
}

// ReadTimes returns a segment's timestamp index, which can end before or after its readable end.
func (r *Router) ReadTimes(ctx context.Context, seg *metadata.Segment) (timeindex.Marks, error) {
	read := func(ctx context.Context, b storage.BrokerID) (timeindex.Marks, error) {
		switch b {
		case theObject:
			return r.deps.Cold.ReadTimes(ctx, seg)
		case r.cfg.Self:
			return r.deps.Local.ReadTimes(seg.ID)
		}
		remote, err := wire.NewRemote(r.deps.Peers, b)
		if err != nil {
			return nil, err
		}
		ctx, cancel := context.WithTimeout(ctx, r.chooseTimeout(b))
		defer cancel()
		return remote.ReadTimes(ctx, seg.ID)
	}
	if seg.State == metadata.SegmentOpen {
		return read(ctx, seg.Primary())
	}
	return trySources(ctx, r.orderSources(seg), read)
}

// Watch wakes c when an open segment may have readable data after beyond, unless cancel is called
// first. A caller that was woken must watch again.
func (r *Router) Watch(seg *metadata.Segment, beyond storage.End, c tasks.Waker) (cancel func()) {
	if seg.Primary() == r.cfg.Self {
		return r.deps.Local.Watch(seg.ID, c)
	}
	return r.tails.watchSegment(seg, beyond, c)
}

// Grown reports, without a remote call, whether a watched open segment may hold an offset. False
// reflects the primary's last response, so it must not answer a request that arrived after that.
func (r *Router) Grown(seg *metadata.Segment, at storage.Offset) bool {
	return seg.Primary() == r.cfg.Self || r.tails.mayHaveOffset(seg.ID, at)
}

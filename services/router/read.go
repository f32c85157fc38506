package router

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/tiering/coldread"
)

// Read returns committed batches of a segment and the end below which it was read: what is committed of an open one, else the recorded end,
// less what was given up. An open
// segment is read at its primary, a closed one from any copy that has what is asked for, else from its object.
func (r *Router) Read(ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte) ([]reader.Batch, storage.End, error) {
	if seg.State == metadata.SegmentOpen {
		return r.readOpen(ctx, seg, from, maxBytes, alloc)
	}
	var errs []error
	limit, _, _ := seg.Remaining()
	for _, b := range r.orderReplicas(seg) {
		got, err := r.readReplica(ctx, b, seg, from, limit, maxBytes, alloc)
		if err == nil && len(got) == 0 {
			err = fmt.Errorf("copy on broker %s is short: %w", b, storage.ErrUnavailable)
		}
		if err == nil {
			return got, limit, nil
		}
		if errs = append(errs, err); ctx.Err() != nil {
			return nil, 0, joinReadErrors(errs)
		}
	}
	if seg.Object != nil && r.deps.Cold != nil {
		got, err := r.deps.Cold.Read(ctx, seg, from, limit, maxBytes, alloc)
		if err == nil {
			return got, limit, nil
		}
		errs = append(errs, err)
	}
	return nil, 0, joinReadErrors(errs)
}

// joinReadErrors is why no copy could be read. A copy that could not be reached is no proof that the data is damaged or gone; that the bucket has no such
// object is (coldread.ErrGone), if the record still names it.
func joinReadErrors(errs []error) error {
	if len(errs) == 0 {
		return fmt.Errorf("no copy and no object is on record: %w", storage.ErrUnavailable)
	}
	for _, err := range errs {
		if !errors.Is(err, storage.ErrCorrupt) && !errors.Is(err, storage.ErrDamaged) && !errors.Is(err, coldread.ErrGone) {
			return fmt.Errorf("no copy can be read now: %w: %w", storage.ErrUnavailable, errors.Join(errs...))
		}
	}
	return errors.Join(errs...)
}

// orderReplicas is the set of a segment with this broker first, and those last that seem to be away.
func (r *Router) orderReplicas(seg *metadata.Segment) []storage.BrokerID {
	far := func(b storage.BrokerID) int {
		switch {
		case b == r.cfg.Self:
			return 0
		case r.deps.Impaired(b):
			return 2
		}
		return 1
	}
	return slices.SortedStableFunc(slices.Values(seg.Replicas), func(a, b storage.BrokerID) int { return cmp.Compare(far(a), far(b)) })
}

// chooseTimeout bounds one call to another broker for a reader. One that seems to be away may be there all the same, and mostly is not.
func (r *Router) chooseTimeout(b storage.BrokerID) time.Duration {
	if r.deps.Impaired(b) {
		return wire.ReadTimeout / 5
	}
	return wire.ReadTimeout
}

func (r *Router) readReplica(ctx context.Context, b storage.BrokerID, seg *metadata.Segment, from storage.Offset, limit storage.End, maxBytes int,
	alloc func(n int) []byte) ([]reader.Batch, error) {
	if b == r.cfg.Self {
		got, err := r.deps.Store.Read(seg.ID, from, limit, maxBytes, alloc)
		if errors.Is(err, storage.ErrCorrupt) || errors.Is(err, storage.ErrUnknownSegment) {
			r.deps.Damaged(seg.ID)
		}
		return got, err
	}
	got, _, err := r.readRemote(ctx, b, &intrav1.ReadRequest{Segment: rpc.SegmentKey(seg.ID), From: uint64(from), Limit: uint64(limit), MaxBytes: uint32(maxBytes)})
	return got, err
}

func (r *Router) readRemote(ctx context.Context, b storage.BrokerID, req *intrav1.ReadRequest) ([]reader.Batch, storage.End, error) {
	there, err := wire.NewRemote(r.deps.Peers, b)
	if err != nil {
		return nil, 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, r.chooseTimeout(b))
	defer cancel()
	return there.Read(ctx, req)
}

func (r *Router) readOpen(ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte) ([]reader.Batch, storage.End, error) {
	if seg.Primary() == r.cfg.Self {
		got, committed, err := r.deps.Local.ReadCommitted(seg.ID, from, storage.EndBefore(storage.MaxOffset), maxBytes, alloc)
		if errors.Is(err, storage.ErrUnknownSegment) {
			return nil, storage.EndBefore(seg.Base), nil // recorded and not opened yet
		}
		r.reportPrimaryFailure(seg.ID, err)
		return got, committed, err
	}
	got, committed, err := r.readRemote(ctx, seg.Primary(), &intrav1.ReadRequest{
		Segment: rpc.SegmentKey(seg.ID), Open: true, From: uint64(from), Limit: uint64(storage.MaxOffset), MaxBytes: uint32(maxBytes),
	})
	r.reportPrimaryFailure(seg.ID, err)
	switch {
	case errors.Is(err, storage.ErrUnknownSegment):
		return nil, storage.EndBefore(seg.Base), nil // recorded and not opened yet
	case errors.Is(err, storage.ErrBeyondEnd):
		committed, cerr := r.Committed(ctx, seg)
		return nil, committed, cerr
	}
	return got, committed, err
}

// readLocalEnd is the committed end of a segment whose primary is this broker. One that this broker has no replica of was recorded a moment ago
// and not opened yet: nothing can have been acknowledged in it.
func (r *Router) readLocalEnd(seg *metadata.Segment) (storage.End, error) {
	end, err := r.deps.Local.Committed(seg.ID)
	if errors.Is(err, storage.ErrUnknownSegment) {
		return storage.EndBefore(seg.Base), nil
	}
	r.reportPrimaryFailure(seg.ID, err)
	return end, err
}

// Committed is what is committed of an open segment, asked at its primary.
func (r *Router) Committed(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	return r.readCommittedEnd(ctx, seg, false)
}

// Latest is Committed, behind a quorum contact that began after this call (INV-C13): what was acknowledged before it lies below.
func (r *Router) Latest(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	return r.readCommittedEnd(ctx, seg, true)
}

func (r *Router) readCommittedEnd(ctx context.Context, seg *metadata.Segment, contact bool) (storage.End, error) {
	if seg.Primary() == r.cfg.Self {
		if contact {
			if err := r.deps.Local.Contact(ctx, seg.ID); err != nil {
				r.reportPrimaryFailure(seg.ID, err) // followers may be gone: the others are to go on without them
				return r.treatUnopenedAsEmpty(seg, err)
			}
		}
		return r.readLocalEnd(seg)
	}
	there, err := wire.NewRemote(r.deps.Peers, seg.Primary())
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, r.chooseTimeout(seg.Primary()))
	defer cancel()
	end, err := there.Tail(ctx, &intrav1.TailRequest{Segment: rpc.SegmentKey(seg.ID), Contact: contact})
	r.reportPrimaryFailure(seg.ID, err)
	if err != nil {
		return r.treatUnopenedAsEmpty(seg, err)
	}
	return end, nil
}

// treatUnopenedAsEmpty answers for a segment that its primary does not know yet.
func (r *Router) treatUnopenedAsEmpty(seg *metadata.Segment, err error) (storage.End, error) {
	if errors.Is(err, storage.ErrUnknownSegment) {
		return storage.EndBefore(seg.Base), nil
	}
	return 0, err
}

// OffsetAt is the first offset of a segment appended at or after a time.
func (r *Router) OffsetAt(ctx context.Context, seg *metadata.Segment, at storage.Time) (storage.Offset, error) {
	from := r.orderReplicas(seg)
	if seg.State == metadata.SegmentOpen {
		from = seg.Replicas[:1]
	}
	var errs []error
	for _, b := range from {
		o, err := r.offsetAt(ctx, b, seg.ID, at)
		if err == nil {
			return o, nil
		}
		errs = append(errs, err)
	}
	if seg.State == metadata.SegmentOpen {
		return 0, errs[0]
	}
	if seg.Object != nil && r.deps.Cold != nil {
		o, err := r.deps.Cold.OffsetAt(ctx, seg, at)
		if err == nil {
			return o, nil
		}
		errs = append(errs, err)
	}
	return 0, joinReadErrors(errs)
}

func (r *Router) offsetAt(ctx context.Context, b storage.BrokerID, id storage.SegmentID, at storage.Time) (storage.Offset, error) {
	if b == r.cfg.Self {
		return r.deps.Local.OffsetAt(id, at)
	}
	there, err := wire.NewRemote(r.deps.Peers, b)
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, r.chooseTimeout(b))
	defer cancel()
	return there.OffsetAt(ctx, id, at)
}

// Watch tells c when more of an open segment may be readable beyond an end, until the returned function is called.
func (r *Router) Watch(seg *metadata.Segment, beyond storage.End, c chan<- struct{}) (cancel func()) {
	if seg.Primary() == r.cfg.Self {
		return r.deps.Local.Watch(seg.ID, c)
	}
	return r.tails.watchSegment(seg, beyond, c)
}

// Grown reports whether an open segment that somebody watches may have something at an offset: who has looked before needs no call to find out. False is
// what its primary has said a moment ago, and no answer to a question that comes after that.
func (r *Router) Grown(seg *metadata.Segment, at storage.Offset) bool {
	return seg.Primary() == r.cfg.Self || r.tails.mayHaveOffset(seg.ID, at)
}

// pollPrimary asks the primary of an open segment for its end.
func (r *Router) pollPrimary(ctx context.Context, seg *metadata.Segment, beyond storage.End, wait time.Duration) (storage.End, error) {
	there, err := wire.NewRemote(r.deps.Peers, seg.Primary())
	if err != nil {
		return 0, err
	}
	call, cancel := context.WithTimeout(ctx, wait+wire.ReadTimeout)
	defer cancel()
	end, err := there.Tail(call, &intrav1.TailRequest{Segment: rpc.SegmentKey(seg.ID), Beyond: uint64(beyond), WaitMs: uint32(wait / time.Millisecond)})
	if ctx.Err() == nil {
		r.reportPrimaryFailure(seg.ID, err)
	}
	return end, err
}

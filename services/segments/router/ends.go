package router

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// readLocalEnd returns the committed end of a segment whose primary is this broker. A segment that
// is not opened yet is empty, because nothing can have been acknowledged in it.
func (r *Router) readLocalEnd(seg *metadata.Segment) (storage.End, error) {
	end, err := r.deps.Local.Committed(seg.ID)
	if errors.Is(err, storage.ErrUnknownSegment) {
		return storage.EndBefore(seg.Base), nil
	}
	r.reportPrimaryFailure(seg.ID, err)
	return end, err
}

// Committed asks the primary of an open segment for its committed end.
func (r *Router) Committed(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	return r.readCommittedEnd(ctx, seg, false)
}

// Latest is like Committed, but the primary first contacts a quorum. The result covers every write
// acknowledged before the call (INV-C13).
func (r *Router) Latest(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
	return r.readCommittedEnd(ctx, seg, true)
}

// Served is like Committed, but returns storage.ErrUnknownSegment if the primary has no replica,
// which it may have lost.
func (r *Router) Served(ctx context.Context, seg *metadata.Segment) (end storage.End, err error) {
	if seg.Primary() == r.cfg.Self {
		end, err = r.deps.Local.Committed(seg.ID)
	} else {
		remote := r.askForEnd(ctx, seg, false)
		end, err = remote.Committed, remote.Err
	}
	r.reportPrimaryFailure(seg.ID, err)
	return end, err
}

func (r *Router) readCommittedEnd(ctx context.Context, seg *metadata.Segment, contact bool) (storage.End, error) {
	if seg.Primary() == r.cfg.Self {
		if contact {
			if err := r.deps.Local.ConfirmQuorum(ctx, seg.ID); err != nil {
				r.reportPrimaryFailure(seg.ID, err) // followers may be down; a new segment can exclude them
				return r.treatUnopenedAsEmpty(seg, err)
			}
		}
		return r.readLocalEnd(seg)
	}
	end := r.interpretEnd(seg, r.askForEnd(ctx, seg, contact))
	return end.Committed, end.Err
}

func (r *Router) askForEnd(ctx context.Context, seg *metadata.Segment, contact bool) wire.End {
	remote, err := wire.NewRemote(r.deps.Peers, seg.Primary())
	if err != nil {
		return wire.End{Err: err}
	}
	ctx, cancel := context.WithTimeout(ctx, r.chooseTimeout(seg.Primary()))
	defer cancel()
	return remote.ReadEnd(ctx, seg.ID, contact)
}

// ReadEnds is Committed for any number of open segments, with one concurrent call to each primary.
func (r *Router) ReadEnds(ctx context.Context, open []*metadata.Segment) wire.Ends {
	ends := r.ReadServedEnds(ctx, open)
	for _, seg := range open {
		if end := ends[seg.ID]; end.Err != nil {
			end.Committed, end.Err = r.treatUnopenedAsEmpty(seg, end.Err)
			ends[seg.ID] = end
		}
	}
	return ends
}

// ReadServedEnds is ReadEnds with the rule of Served.
func (r *Router) ReadServedEnds(ctx context.Context, open []*metadata.Segment) wire.Ends {
	out, remote := make(wire.Ends, len(open)), map[storage.BrokerID][]*metadata.Segment{}
	for _, seg := range open {
		if b := seg.Primary(); b != r.cfg.Self {
			remote[b] = append(remote[b], seg)
			continue
		}
		end, err := r.deps.Local.Committed(seg.ID)
		if !errors.Is(err, storage.ErrUnknownSegment) {
			r.reportPrimaryFailure(seg.ID, err)
		}
		out[seg.ID] = wire.End{
			Committed: end, Controls: r.deps.Local.ControlOffsets(seg.ID), Unused: r.deps.Local.CountUnused(seg.ID),
			Err: err,
		}
	}
	var calls each.Group
	var mu sync.Mutex
	for _, segments := range remote {
		calls.Go(func() {
			ends := r.readRemoteEnds(ctx, segments)
			mu.Lock()
			defer mu.Unlock()
			for i, seg := range segments {
				out[seg.ID] = ends[i]
			}
		})
	}
	calls.Wait()
	return out
}

// readRemoteEnds returns the ends of segments that have the same primary.
func (r *Router) readRemoteEnds(ctx context.Context, segments []*metadata.Segment) []wire.End {
	remote, err := wire.NewRemote(r.deps.Peers, segments[0].Primary())
	if err != nil {
		return slices.Repeat([]wire.End{{Err: err}}, len(segments))
	}
	ctx, cancel := context.WithTimeout(ctx, r.chooseTimeout(segments[0].Primary()))
	defer cancel()
	ids := make([]storage.SegmentID, len(segments))
	for i, seg := range segments {
		ids[i] = seg.ID
	}
	ends := remote.ReadEnds(ctx, ids)
	for i, seg := range segments {
		r.reportPrimaryFailure(seg.ID, ends[i].Err)
	}
	return ends
}

// interpretEnd acts on the error of a primary, if there is one.
func (r *Router) interpretEnd(seg *metadata.Segment, end wire.End) wire.End {
	if end.Err != nil {
		r.reportPrimaryFailure(seg.ID, end.Err)
		end.Committed, end.Err = r.treatUnopenedAsEmpty(seg, end.Err)
	}
	return end
}

// treatUnopenedAsEmpty maps storage.ErrUnknownSegment from a primary to the end of an empty
// segment.
func (r *Router) treatUnopenedAsEmpty(seg *metadata.Segment, err error) (storage.End, error) {
	if errors.Is(err, storage.ErrUnknownSegment) {
		return storage.EndBefore(seg.Base), nil
	}
	return 0, err
}

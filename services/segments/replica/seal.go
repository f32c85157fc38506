package replica

import (
	"context"
	"errors"
	"fmt"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/segment"
)

// probeTimeout bounds a probe of other replicas. The coordinator waits about one second for Ask.
const probeTimeout = 700 * time.Millisecond

// Ask reports whether this broker serves the segment with a working quorum. It probes the
// followers, because an idle primary does not notice their failure.
func (s *Service) Ask(ctx context.Context, id storage.SegmentID) (serving bool, err error) {
	p := s.findPrimary(id)
	if p == nil || s.deps.Store.Failed() != nil {
		return false, nil
	}
	var why replication.Reason
	withLock(&p.mu, func() { why = p.findFailoverReason(s.deps.Now()) })
	if why != "" {
		return false, nil
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	return s.ConfirmQuorum(ctx, id) == nil, nil
}

// Ping is Ask for a caller that only needs to know that this broker responds.
func (*Service) Ping(context.Context, storage.SegmentID) error { return nil }

// Drain stops accepting appends to the segment, and waits up to Config.DrainGrace for those in
// flight.
func (s *Service) Drain(ctx context.Context, id storage.SegmentID) error {
	p := s.findPrimary(id)
	if p == nil {
		return nil
	}
	var idle chan struct{}
	withLock(&p.mu, func() {
		p.drainUntil = s.deps.Now().Add(drainExpiry)
		if p.inflight > 0 {
			if p.idle == nil {
				p.idle = make(chan struct{})
			}
			idle = p.idle
		}
	})
	if idle == nil {
		return nil
	}
	grace := time.NewTimer(s.cfg.DrainGrace)
	defer grace.Stop()
	select {
	case <-idle:
	case <-grace.C:
	case <-ctx.Done():
	}
	return nil
}

// isOtherSegment reports whether a caller means another segment with a replica's ID (INV-N1). It
// needs no metadata, which can still be that of the lost history. A time of 0 is unknown.
func isOtherSegment(held rangelog.Info, created storage.Time) bool {
	return held.Created != 0 && created != 0 && held.Created != created
}

// Fence fences the replica and returns its durable end. A replica on failed storage returns an
// error; see rangelog.Store.Fence.
func (s *Service) Fence(ctx context.Context, id storage.SegmentID, header []byte) (rangelog.FenceResponse, error) {
	if err := s.checkNotSuperseded(id); err != nil {
		return rangelog.FenceResponse{}, err
	}
	held, _ := s.deps.Store.Info(id) // the store's Fence reports the error
	if h, _, err := segment.ParseHeader(header); err == nil && isOtherSegment(held, h.CreateTime) {
		return rangelog.FenceResponse{},
			fmt.Errorf("the local replica of %s belongs to another segment: %w", id, storage.ErrUnavailable)
	}
	v, err := s.deps.Store.Fence(ctx, id, header)
	// A fence can take effect although the call fails, as when the caller has timed out. The
	// primary must stop in that case too.
	if err == nil || s.Fenced(id) {
		s.stopServing(id)
	}
	return v, err
}

// Fenced reports whether the local replica is fenced, but not yet sealed or dropped.
func (s *Service) Fenced(id storage.SegmentID) bool {
	info, err := s.deps.Store.Info(id)
	return err == nil && info.State == replication.StateFenced.String()
}

func (s *Service) stopServing(id storage.SegmentID) {
	if p := s.fencePrimary(id); p != nil {
		s.saveTraffic(p)
	}
}

func (s *Service) fencePrimary(id storage.SegmentID) *primary {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.primaries[id]
	if p == nil {
		return nil
	}
	delete(s.primaries, id)
	waiting, table := p.stopAppends()
	// Only the sealed end can tell whether the waiting appends are stored, so the primary is kept
	// until resolveWaiters gets that end.
	if waiting {
		s.fenced[id] = p
	}
	if table != nil {
		s.history.CacheTable(table)
	}
	return p
}

// ResolveAsUnknown completes the waiting appends of a segment whose sealed end was on fewer
// replicas than a quorum. Those within end get an unknown outcome, and the others are rejected.
func (s *Service) ResolveAsUnknown(id storage.SegmentID, end storage.End) {
	s.resolveWaiters(id, end, fmt.Errorf("segment %s was sealed with fewer replicas than a quorum: %w",
		id, storage.ErrOutcomeUnknown))
}

// resolveWaiters stops serving a segment and completes its waiting appends. Those within end get
// held, where nil means success.
func (s *Service) resolveWaiters(id storage.SegmentID, end storage.End, held error) {
	s.stopServing(id)
	p := s.takeFenced(id)
	if p != nil {
		p.resolveWaiters(end, held)
	}
}

// Seal finalizes a replica at the end and digest in the metadata.
func (s *Service) Seal(ctx context.Context, id storage.SegmentID, end storage.End, digest storage.Digest) error {
	s.resolveWaiters(id, end, nil)
	return s.deps.Store.Seal(ctx, id, end, digest)
}

// SealedAt returns the end of the local replica if it is sealed and undamaged, and 0 otherwise.
func (s *Service) SealedAt(_ context.Context, id storage.SegmentID) (storage.End, error) {
	info, err := s.deps.Store.Info(id)
	if err != nil || info.State != replication.StateSealed.String() || info.Damaged != nil {
		return 0, err
	}
	return info.End, nil
}

// Drop deletes a replica. The caller must have proof from the metadata that it is obsolete.
func (s *Service) Drop(ctx context.Context, id storage.SegmentID) error {
	s.stopServing(id)
	p := s.takeFenced(id)
	if p != nil {
		p.failWaiters(fmt.Errorf("the segment was dropped: %w", storage.ErrOutcomeUnknown))
	}
	return s.deps.Store.Drop(ctx, id)
}

// Extend copies verified batches from holder until a fenced replica reaches end, and returns the
// durable end and digest. It returns rpc.ErrHolderFailed if the holder cannot supply the data.
// Other errors are local.
func (s *Service) Extend(
	ctx context.Context, id storage.SegmentID, holder storage.BrokerID, end storage.End,
) (storage.End, storage.Digest, error) {
	return s.extend(ctx, id, holder, end, func(from storage.Offset) ([]reader.Batch, error) {
		return s.readFrom(ctx, holder, id, from, end)
	})
}

// Background is a Service for work that no client waits for.
type Background struct{ *Service }

// Extend is Service.Extend within the catch-up window of holder, which must be another broker.
func (b Background) Extend(
	ctx context.Context, id storage.SegmentID, holder storage.BrokerID, end storage.End,
) (storage.End, storage.Digest, error) {
	return b.extend(ctx, id, holder, end, func(from storage.Offset) ([]reader.Batch, error) {
		return b.Puller(holder).ReadFenced(ctx, id, from, end)
	})
}

// Puller returns the reader that all repairs from a broker share.
func (s *Service) Puller(from storage.BrokerID) *wire.Puller {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.pullers[from] == nil {
		s.pullers[from] = wire.NewPuller(s.deps.Peers, from)
	}
	return s.pullers[from]
}

func (s *Service) extend(
	ctx context.Context, id storage.SegmentID, holder storage.BrokerID, end storage.End,
	read func(from storage.Offset) ([]reader.Batch, error),
) (storage.End, storage.Digest, error) {
	info, err := s.deps.Store.Info(id)
	if err != nil {
		return 0, 0, fmt.Errorf("extend %s: %w", id, err)
	}
	for at := info.End; at < end; {
		batches, err := read(at.Next())
		if err == nil && len(batches) == 0 {
			err = fmt.Errorf("no data at offset %d", at)
		}
		if err != nil {
			return 0, 0, fmt.Errorf("extend %s from broker %s: %w: %w", id, holder, rpc.ErrHolderFailed, err)
		}
		if at, err = s.appendFenced(ctx, id, batches); err != nil {
			return 0, 0, fmt.Errorf("extend %s: %w", id, err)
		}
	}
	// The replica is already fenced. Repeating the fence waits for its fsync, and returns its
	// durable end and digest.
	v, err := s.deps.Store.Fence(ctx, id, nil)
	if err != nil {
		return 0, 0, fmt.Errorf("extend %s: %w", id, err)
	}
	return v.End, v.Digest, nil
}

// appendFenced queues batches onto a fenced replica and returns their end when they are durable.
func (s *Service) appendFenced(
	ctx context.Context, id storage.SegmentID, batches []reader.Batch,
) (end storage.End, err error) {
	done := make(chan error, len(batches))
	for i := range batches {
		b := &batches[i]
		if err := s.deps.Store.AppendRecovered(id, &b.Header, b.Data, func(err error) { done <- err }); err != nil {
			return 0, err
		}
		end = b.Header.End()
	}
	for range batches {
		select {
		case err := <-done:
			if err != nil {
				return 0, err
			}
		case <-ctx.Done():
			return 0, ctx.Err()
		}
	}
	return end, nil
}

// readFrom reads a fenced or sealed replica, local or remote.
func (s *Service) readFrom(
	ctx context.Context, holder storage.BrokerID, id storage.SegmentID, from storage.Offset, limit storage.End,
) ([]reader.Batch, error) {
	ctx, cancel := context.WithTimeout(ctx, wire.ReadTimeout) // the holder may have hung since it was fenced
	defer cancel()
	if holder == s.cfg.Self {
		return s.readWritten(ctx, id, from, limit, maxPage)
	}
	r, err := wire.NewRemote(s.deps.Peers, holder)
	if err != nil {
		return nil, err
	}
	batches, _, err := r.Read(ctx, &intrav1.ReadRequest{
		Segment: rpc.SegmentKey(id), From: uint64(from), Limit: uint64(limit), MaxBytes: uint32(maxPage),
		Fenced: true,
	})
	return batches, err
}

// readWritten reads the local replica, waiting for journaled data to reach the segment file.
func (s *Service) readWritten(
	ctx context.Context, id storage.SegmentID, from storage.Offset, limit storage.End, maxBytes int,
) ([]reader.Batch, error) {
	wake := make(chan struct{}, 1)
	defer s.deps.Store.Watch(id, tasks.Signal(wake))()
	for {
		got, err := s.deps.Store.Read(id, from, limit, maxBytes, nil)
		if err != nil || len(got) > 0 || !limit.Holds(from) {
			return got, err
		}
		info, err := s.deps.Store.Info(id)
		if err != nil {
			return nil, err
		}
		if !info.End.Holds(from) {
			return nil, nil // it is not here
		}
		select {
		case <-wake:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// Prefix verifies the local replica from its start up to limit, and returns the valid prefix. An
// error does not imply that data is missing.
func (s *Service) Prefix(_ context.Context, id storage.SegmentID, limit storage.End) (wire.Prefix, error) {
	valid, fault, err := s.deps.Store.ValidPrefix(id, limit)
	switch {
	case errors.Is(err, storage.ErrUnknownSegment):
		return wire.Prefix{Fault: err.Error()}, nil
	case err != nil:
		return wire.Prefix{}, err
	}
	out := wire.Prefix{Found: true, Recorded: valid}
	if fault != nil {
		out.Fault = fault.Error()
	}
	return out, nil
}

// takeFenced removes and returns the fenced primary of a segment, or nil.
func (s *Service) takeFenced(id storage.SegmentID) *primary {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.fenced[id]
	delete(s.fenced, id)
	return p
}

package replica

import (
	"context"
	"errors"
	"fmt"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
)

// probeTimeout bounds the answer to a question of a pass, which waits about a second for it.
const probeTimeout = 700 * time.Millisecond

// Ask answers the first question of a pass: does this broker serve the segment, and is its quorum up? The quorum is asked: where nobody writes, a primary knows
// nothing of followers that are gone.
func (s *Service) Ask(ctx context.Context, id storage.SegmentID) (serving bool, err error) {
	p := s.findPrimary(id)
	if p == nil || s.deps.Store.Failed() != nil {
		return false, nil
	}
	p.mu.Lock()
	why := p.findFailoverReason(s.deps.Now())
	p.mu.Unlock()
	if why != "" {
		return false, nil
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	return s.Contact(ctx, id) == nil, nil
}

// Drain stops accepting appends to the segment and waits, at most the grace, until what is in flight has settled.
func (s *Service) Drain(ctx context.Context, id storage.SegmentID) error {
	p := s.findPrimary(id)
	if p == nil {
		return nil
	}
	p.mu.Lock()
	p.drainUntil = s.deps.Now().Add(drainExpiry)
	var idle chan struct{}
	if p.inflight > 0 {
		if p.idle == nil {
			p.idle = make(chan struct{})
		}
		idle = p.idle
	}
	p.mu.Unlock()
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

// Fence fences the replica and returns its vote. See rangelog.Store.Fence for the errors; a replica whose storage has failed never votes.
func (s *Service) Fence(ctx context.Context, id storage.SegmentID, header []byte) (rangelog.Vote, error) {
	v, err := s.deps.Store.Fence(ctx, id, header)
	if err == nil || s.Fenced(id) { // whoever asked may be gone by now: the fence counts all the same
		s.stopServing(id)
	}
	return v, err
}

// Fenced reports whether a replica is fenced here and neither sealed nor dropped: a pass has begun and is not over.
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
	if waiting { // for the recorded end
		s.fenced[id] = p
	}
	if table != nil {
		s.history.cacheTable(table)
	}
	return p
}

// ResolveAsUnknown gives every append that waits and lies below the recorded end of a segment an unknown outcome: it is in, but fewer copies than a quorum held that end when
// it was recorded. Those beyond it are refused.
func (s *Service) ResolveAsUnknown(id storage.SegmentID, end storage.End) {
	s.resolveWaiters(id, end, fmt.Errorf("segment %s was closed by fewer replicas than a quorum: %w", id, storage.ErrOutcomeUnknown))
}

// resolveWaiters gives every append that waits its outcome by the recorded end: below it, that is held, or success if it is nil.
func (s *Service) resolveWaiters(id storage.SegmentID, end storage.End, held error) {
	s.stopServing(id)
	s.mu.Lock()
	p := s.fenced[id]
	delete(s.fenced, id)
	s.mu.Unlock()
	if p != nil {
		p.resolveWaiters(end, held)
	}
}

// Seal completes a replica at the recorded end and digest.
func (s *Service) Seal(ctx context.Context, id storage.SegmentID, end storage.End, digest storage.Digest) error {
	s.resolveWaiters(id, end, nil)
	return s.deps.Store.Seal(ctx, id, end, digest)
}

// Drop removes a replica that a recorded fact condemns.
func (s *Service) Drop(ctx context.Context, id storage.SegmentID) error {
	s.stopServing(id)
	s.mu.Lock()
	p := s.fenced[id]
	delete(s.fenced, id)
	s.mu.Unlock()
	if p != nil {
		p.failWaiters(fmt.Errorf("the segment was dropped: %w", storage.ErrOutcomeUnknown))
	}
	return s.deps.Store.Drop(ctx, id)
}

// Extend brings a fenced replica to an end by reading what it lacks from the holder's copy, batch by verified batch. It returns the end and
// digest that are durable here then. Errors: rpc.ErrHolderFailed (the holder could not ship what it claims), else the own replica's.
func (s *Service) Extend(ctx context.Context, id storage.SegmentID, holder storage.BrokerID, end storage.End) (storage.End, storage.Digest, error) {
	info, err := s.deps.Store.Info(id)
	if err != nil {
		return 0, 0, fmt.Errorf("extend %s: %w", id, err)
	}
	for at := info.End; at < end; {
		batches, err := s.readFrom(ctx, holder, id, at.Next(), end)
		if err == nil && len(batches) == 0 {
			err = fmt.Errorf("it has nothing at %d", at)
		}
		if err != nil {
			return 0, 0, fmt.Errorf("extend %s from broker %s: %w: %w", id, holder, rpc.ErrHolderFailed, err)
		}
		if at, err = s.appendFenced(ctx, id, batches); err != nil {
			return 0, 0, fmt.Errorf("extend %s: %w", id, err)
		}
	}
	v, err := s.deps.Store.Fence(ctx, id, nil) // it is fenced: this only waits for the barrier, and gives the digest
	if err != nil {
		return 0, 0, fmt.Errorf("extend %s: %w", id, err)
	}
	return v.End, v.Digest, nil
}

// appendFenced queues batches onto a fenced replica and returns their end when they are durable.
func (s *Service) appendFenced(ctx context.Context, id storage.SegmentID, batches []reader.Batch) (end storage.End, err error) {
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

// readFrom reads from a fenced or sealed copy, here or there.
func (s *Service) readFrom(ctx context.Context, holder storage.BrokerID, id storage.SegmentID, from storage.Offset, limit storage.End) ([]reader.Batch, error) {
	ctx, cancel := context.WithTimeout(ctx, wire.ReadTimeout) // the holder may have hung since it voted
	defer cancel()
	if holder == s.cfg.Self {
		return s.readWritten(ctx, id, from, limit, maxPage)
	}
	r, err := wire.NewRemote(s.deps.Peers, holder)
	if err != nil {
		return nil, err
	}
	batches, _, err := r.Read(ctx, &intrav1.ReadRequest{Segment: rpc.SegmentKey(id), From: uint64(from), Limit: uint64(limit), MaxBytes: maxPage, Fenced: true})
	return batches, err
}

// readWritten reads the own copy, waiting for what is durable and not written to the file yet.
func (s *Service) readWritten(ctx context.Context, id storage.SegmentID, from storage.Offset, limit storage.End, most int) ([]reader.Batch, error) {
	wake := make(chan struct{}, 1)
	defer s.deps.Store.Watch(id, wake)()
	for {
		got, err := s.deps.Store.Read(id, from, limit, most, nil)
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

// Prefix reads the own copy from the front as far as it verifies, at most to limit. An error says nothing of what it holds.
func (s *Service) Prefix(_ context.Context, id storage.SegmentID, limit storage.End) (wire.Prefix, error) {
	have, fault, err := s.deps.Store.ValidPrefix(id, limit)
	switch {
	case errors.Is(err, storage.ErrUnknownSegment):
		return wire.Prefix{Fault: err.Error()}, nil
	case err != nil:
		return wire.Prefix{}, err
	}
	out := wire.Prefix{Found: true, Recorded: have}
	if fault != nil {
		out.Fault = fault.Error()
	}
	return out, nil
}

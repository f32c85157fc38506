package fakecluster

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

// Broker is a scripted broker. Set its fields inside Cluster.Do.
type Broker struct {
	w             *Cluster
	ID            storage.BrokerID
	Hangs         bool // its fence does not return
	Unreachable   bool // calls fail, but it is not reported offline
	Serves        bool
	Failed        bool // reports failed storage
	Full          bool // reports a full disk
	Degraded      bool
	Skewed        bool
	FenceResponse rangelog.FenceResponse
	FenceErr      error
	ExtendErr     error
	SealErr       error
	OpenErr       error
	Verified      wire.Prefix
	Intact        bool // its replicas match the metadata, overriding Verified

	Asked, Drained, Fenced, Opened int
	ExtendedFrom                   storage.BrokerID
	Dropped, Sealed, Voted         []storage.SegmentID // voted: fenced
	OpenDelay                      time.Duration       // time per Open; opens run sequentially
	busy                           time.Time           // when the queued opens finish
	ready                          map[string]time.Time
}

// answer counts a call, or fails if the broker is unreachable.
func (b *Broker) answer(count *int) error {
	if b.Unreachable {
		return fmt.Errorf("broker %s: %w", b.ID, storage.ErrUnavailable)
	}
	b.w.called()
	*count++
	return nil
}

// Open fakes the replica RPC.
func (b *Broker) Open(ctx context.Context, o wire.Open) error {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	if b.OpenDelay > 0 {
		ready, ordered := b.ready[string(o.Header)]
		if time.Now().Before(ready) {
			return fmt.Errorf("it is being opened: %w", storage.ErrUnavailable)
		}
		if !ordered { // the open is queued and completes even if the caller gives up
			if ready = time.Now(); ready.Before(b.busy) {
				ready = b.busy
			}
			ready = ready.Add(b.OpenDelay)
			if b.ready == nil {
				b.ready = map[string]time.Time{}
			}
			b.busy, b.ready[string(o.Header)] = ready, ready
			b.w.Mu.Unlock()
			_ = pause.For(ctx, time.Until(ready))
			b.w.Mu.Lock()
			if ctx.Err() != nil {
				return fmt.Errorf("%w: %w", storage.ErrUnavailable, ctx.Err())
			}
		}
	}
	if err := b.answer(&b.Opened); err != nil {
		return err
	}
	return b.OpenErr
}

// Ask fakes the replica RPC.
func (b *Broker) Ask(context.Context, storage.SegmentID) (bool, error) {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	return b.Serves, b.answer(&b.Asked)
}

// Ping fakes the replica RPC.
func (b *Broker) Ping(ctx context.Context, id storage.SegmentID) error {
	_, err := b.Ask(ctx, id)
	return err
}

// Drain fakes the replica RPC.
func (b *Broker) Drain(context.Context, storage.SegmentID) error {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	return b.answer(&b.Drained)
}

// Fence fakes the replica RPC.
func (b *Broker) Fence(ctx context.Context, id storage.SegmentID, _ []byte) (rangelog.FenceResponse, error) {
	b.w.Mu.Lock()
	hangs := b.Hangs
	b.w.Mu.Unlock()
	if hangs {
		<-ctx.Done()
		return rangelog.FenceResponse{}, storage.ErrUnavailable
	}
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	if err := b.answer(&b.Fenced); err != nil {
		return rangelog.FenceResponse{}, err
	}
	if b.FenceErr == nil {
		b.Voted = append(b.Voted, id)
	}
	return b.FenceResponse, b.FenceErr
}

// Extend fakes the replica RPC.
func (b *Broker) Extend(
	_ context.Context, _ storage.SegmentID, from storage.BrokerID, end storage.End,
) (storage.End, storage.Digest, error) {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	var n int
	if err := b.answer(&n); err != nil {
		return 0, 0, err
	}
	if b.ExtendErr != nil {
		return 0, 0, b.ExtendErr
	}
	b.ExtendedFrom = from
	return end, b.w.Brokers[from].FenceResponse.Digest, nil
}

// Seal fakes the replica RPC.
func (b *Broker) Seal(_ context.Context, id storage.SegmentID, _ storage.End, _ storage.Digest) error {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	b.Sealed = append(b.Sealed, id)
	return b.SealErr
}

// Drop fakes the replica RPC.
func (b *Broker) Drop(_ context.Context, id storage.SegmentID) error {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	var n int
	if err := b.answer(&n); err != nil {
		return err
	}
	b.Dropped = append(b.Dropped, id)
	return nil
}

// Prefix fakes the replica RPC.
func (b *Broker) Prefix(_ context.Context, id storage.SegmentID, _ storage.End) (wire.Prefix, error) {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	var n int
	if err := b.answer(&n); err != nil || !b.Intact {
		return b.Verified, err
	}
	end, bytes, digest := b.w.machine.View().TopicByUID(id.Range.Topic).Segment(id).Remaining()
	return wire.Prefix{Found: true, Recorded: rangelog.Recorded{End: end, Bytes: int64(bytes), Digest: digest}}, nil
}

// SealedAt fakes the replica RPC with the end of Verified.
func (b *Broker) SealedAt(context.Context, storage.SegmentID) (storage.End, error) {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	var n int
	return b.Verified.End, b.answer(&n)
}

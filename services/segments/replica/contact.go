package replica

import (
	"context"
	"fmt"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// contactTimeout bounds one round of follower probes.
const contactTimeout = 2 * time.Second

// contact shares probe rounds among concurrent callers. A caller that arrives during a round waits
// for the next one.
type contact struct {
	running bool
	next    *round
}

type round struct {
	done chan struct{}
	err  error
}

// ConfirmQuorum returns nil once a quorum of replicas has responded to a probe that started after
// this call. The local committed end then covers every earlier acknowledgement. Errors: those of
// Committed, storage.ErrStaleRoute if a seal has reached a follower first, and otherwise
// storage.ErrUnavailable without a quorum.
func (s *Service) ConfirmQuorum(ctx context.Context, id storage.SegmentID) error {
	if _, err := s.Committed(id); err != nil {
		return err
	}
	p, err := s.requirePrimary(id)
	if err != nil {
		return err
	}
	if len(p.feeds) == 0 {
		return s.deps.Store.Failed()
	}
	var r *round
	withLock(&p.mu, func() {
		if p.contact.next == nil {
			p.contact.next = &round{done: make(chan struct{})}
		}
		r = p.contact.next
		if !p.contact.running {
			p.contact.running = s.work.Start(p.runContactRounds)
		}
	})
	select {
	case <-r.done:
		return r.err
	case <-ctx.Done():
		return fmt.Errorf("segment %s: no quorum of replicas responded: %w: %w", id, storage.ErrUnavailable, ctx.Err())
	}
}

// runContactRounds runs probe rounds as long as callers are waiting.
func (p *primary) runContactRounds(ctx context.Context) {
	for {
		p.mu.Lock()
		r := p.contact.next
		p.contact.next = nil
		if r == nil {
			p.contact.running = false
			p.mu.Unlock()
			return
		}
		p.mu.Unlock()
		r.err = p.probeFollowers(ctx)
		close(r.done)
	}
}

// probeFollowers checks that a quorum still accepts appends. It returns as soon as the result is
// known.
func (p *primary) probeFollowers(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, contactTimeout)
	defer cancel()
	p.mu.Lock()
	closed, quorum := p.fenced, p.open.Quorum
	p.mu.Unlock()
	if closed {
		return fmt.Errorf("segment %s: %w", p.id, storage.ErrFenced)
	}
	// A seal fences enough replicas to overlap every quorum, and a fenced follower refuses the
	// probe. If a quorum accepts it, no successor can have committed a record before the probe
	// began.
	accepting := 0
	if p.s.deps.Store.Failed() == nil {
		accepting++
	}
	followers, isSealing := p.countAccepting(ctx, quorum-accepting)
	accepting += followers
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.fenced: // another primary may have taken over
		return fmt.Errorf("segment %s: %w", p.id, storage.ErrFenced)
	case accepting < quorum && isSealing: // a seal fences all replicas concurrently
		return fmt.Errorf("segment %s is being sealed: %w", p.id, storage.ErrStaleRoute)
	case accepting < quorum:
		return fmt.Errorf("segment %s: %d replicas responded, %d are needed: %w",
			p.id, accepting, quorum, storage.ErrUnavailable)
	}
	return nil
}

// countAccepting probes followers until wanted of them accept appends, and returns how many do.
// Those known to be unreachable are asked only if the others are too few. isSealing means that a
// follower has refused because it is fenced or sealed.
func (p *primary) countAccepting(ctx context.Context, wanted int) (accepting int, isSealing bool) {
	results, pending := make(chan intrav1.Refusal, len(p.feeds)), 0
	ask := func(f *feed) {
		if p.s.work.Start(func(context.Context) {
			a, err := f.to.link.Call(ctx, wire.ShipTimeout, &intrav1.SegmentAppend{Segment: &p.key.segment})
			if err != nil {
				results <- intrav1.Refusal_REFUSAL_UNAVAILABLE
				return
			}
			results <- a[0].GetRefusal()
		}) {
			pending++
		}
	}
	var offline []*feed
	for _, f := range p.feeds {
		if f.to.offline.Load() {
			offline = append(offline, f)
		} else {
			ask(f)
		}
	}
	for accepting < wanted {
		if accepting+pending < wanted {
			for _, f := range offline {
				ask(f)
			}
			offline = nil
		}
		if pending == 0 {
			break
		}
		pending--
		refusal := <-results
		if refusal == intrav1.Refusal_REFUSAL_UNSPECIFIED {
			accepting++
		}
		if refusal == intrav1.Refusal_REFUSAL_FENCED || refusal == intrav1.Refusal_REFUSAL_SEALED {
			isSealing = true
		}
	}
	return accepting, isSealing
}

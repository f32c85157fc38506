package fetch

import (
	"context"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/window"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// turnTimeout leaves a catch-up half of the grace of its call for the scan itself.
const turnTimeout = grace / 2

// awaitTurn delays a read of the log at p, if it needs a turn. The turn lasts until finishTurn.
func (s *Service) awaitTurn(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, p frontier.Position, b *pageBuilder,
) error {
	mustWait, err := s.needsTurn(ctx, t, r, p, b)
	if !mustWait {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, turnTimeout)
	defer cancel()
	// A stream can queue for any time. A Fetch would have to fail, although its user is within its
	// limits, so it waits only for the rate.
	var pool admission.Slots = unlimitedSlots{}
	if b.opts.isStream {
		pool = s.catchUpSlots
	}
	b.endTurn, err = b.ticket.AwaitScan(ctx, pool)
	return err
}

type unlimitedSlots struct{}

func (unlimitedSlots) Acquire(context.Context, string) (release func(), _ error) {
	return func() {}, nil
}

// needsTurn reports whether a read of the log at p is a catch-up that must first wait for its turn:
// a token's scan for a key or a prefix. A read at the end of the range waits for nobody.
func (s *Service) needsTurn(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, p frontier.Position, b *pageBuilder,
) (bool, error) {
	if !b.ticket.HasToken() || b.endTurn != nil {
		return false, nil
	}
	if _, isByKey := window.SelectorOf(b.opts.Filter); !isByKey {
		return false, nil
	}
	open := findOpen(t, p)
	if open == nil {
		return r.SealedEnd.Holds(p.Offset), nil
	}
	if known, ok := b.tails[open.ID]; ok {
		return known.err == nil && known.end.Holds(p.Offset), nil
	}
	if b.unresponsive[open.Primary()] != nil {
		return false, nil // the read fails at once
	}
	end, err := s.readCommitted(ctx, r)
	return err == nil && end.Holds(p.Offset), err
}

// finishTurn charges a catch-up before the next one starts, which must see the debt.
func (b *pageBuilder) finishTurn() {
	if b.endTurn != nil {
		b.ticket.Charge(b.countCharged())
		b.endTurn()
		b.endTurn = nil
	}
}

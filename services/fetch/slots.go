package fetch

import (
	"context"
	"fmt"
	"hash/maphash"

	"github.com/malachilog/malachi/storage"
)

// Concurrent ReadLast calls per broker, and per account. A scan holds its slot for a second or
// more.
const (
	maxLastCalls        = 16
	maxAccountLastCalls = 8
)

// callSlots limits concurrent calls so that one account cannot take all slots.
type callSlots struct {
	all       chan struct{}
	seed      maphash.Seed
	byAccount [256]chan struct{} // by hash, so that nothing is kept per account
}

func newCallSlots() *callSlots {
	s := &callSlots{all: make(chan struct{}, maxLastCalls), seed: maphash.MakeSeed()}
	for i := range s.byAccount {
		s.byAccount[i] = make(chan struct{}, maxAccountLastCalls)
	}
	return s
}

// acquire waits for a slot until ctx ends.
func (s *callSlots) acquire(ctx context.Context, owner string) (release func(), _ error) {
	own := s.byAccount[uint8(maphash.String(s.seed, owner))]
	select {
	case own <- struct{}{}:
		select {
		case s.all <- struct{}{}:
			return func() { <-s.all; <-own }, nil
		case <-ctx.Done():
			<-own
		}
	case <-ctx.Done():
	}
	return nil, fmt.Errorf("too many concurrent ReadLast calls: %w", storage.ErrOverloaded)
}

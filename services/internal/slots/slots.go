// Package slots limits the concurrent scans of one kind on a broker, and those of each account.
package slots

import (
	"context"
	"fmt"
	"hash/maphash"

	"github.com/malachilog/malachi/storage"
)

// Concurrent scans per broker, and per account. A scan holds its slot for a second or more.
const (
	maxScans        = 16
	maxAccountScans = 8
)

// Pool limits concurrent scans so that one account cannot take all slots.
type Pool struct {
	all       chan struct{}
	seed      maphash.Seed
	byAccount [256]chan struct{} // by hash, so that nothing is kept per account
}

// New returns a pool whose slots are all free.
func New() *Pool {
	s := &Pool{all: make(chan struct{}, maxScans), seed: maphash.MakeSeed()}
	for i := range s.byAccount {
		s.byAccount[i] = make(chan struct{}, maxAccountScans)
	}
	return s
}

// Acquire waits for a slot until ctx ends.
func (s *Pool) Acquire(ctx context.Context, owner string) (release func(), _ error) {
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
	return nil, fmt.Errorf("too many concurrent searches: %w", storage.ErrOverloaded)
}

// Package slots limits how much work of one kind runs on a broker at a time, and so its memory. One
// user gets at most half of the slots of a pool.
package slots

import (
	"context"
	"fmt"
	"hash/maphash"

	"github.com/malachilog/malachi/internal/core/fairshare"
	"github.com/malachilog/malachi/storage"
)

const userQuota = fairshare.Half

// Pool is a fixed number of slots. It hashes users into sets, each of which has one quota, so that
// it keeps nothing for each user. It is safe for concurrent use.
type Pool struct {
	all     chan struct{}
	bySet   []chan struct{}
	findSet func(user string) int
	errBusy error
}

// New returns a pool of size slots, which must be at least two. Its sets of users are those of
// fairshare.FindUserSet. errBusy is the error of Acquire.
func New(size int, errBusy error) *Pool {
	return newPool(size, fairshare.UserSets, fairshare.FindUserSet, errBusy)
}

const (
	maxScans     = 16
	scanUserSets = 256
)

var errTooManyScans = fmt.Errorf("too many concurrent searches: %w", storage.ErrOverloaded)

// NewForScans returns a pool for scans of a topic's records, which hold their slots for a second or
// more. It has more sets of users than New, and they differ from pool to pool. Its Acquire fails
// with storage.ErrOverloaded.
func NewForScans() *Pool {
	seed := maphash.MakeSeed()
	findSet := func(user string) int { return int(maphash.String(seed, user) % scanUserSets) }
	return newPool(maxScans, scanUserSets, findSet, errTooManyScans)
}

func newPool(size, sets int, findSet func(user string) int, errBusy error) *Pool {
	p := &Pool{all: make(chan struct{}, size), bySet: make([]chan struct{}, sets), findSet: findSet, errBusy: errBusy}
	for i := range p.bySet {
		p.bySet[i] = make(chan struct{}, userQuota.OfTotal(size))
	}
	return p
}

// Acquire waits for a slot, and fails if ctx ends first. If ctx has already ended and a slot is
// free, either result is possible. After a success, the caller must call release once.
func (p *Pool) Acquire(ctx context.Context, user string) (release func(), _ error) {
	// The quota comes first, so that calls beyond it hold no slot while they wait.
	own := p.bySet[p.findSet(user)]
	select {
	case own <- struct{}{}:
	case <-ctx.Done():
		return nil, p.errBusy
	}
	select {
	case p.all <- struct{}{}:
		return func() { <-p.all; <-own }, nil
	case <-ctx.Done():
		<-own
		return nil, p.errBusy
	}
}

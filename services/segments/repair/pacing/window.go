package pacing

import (
	"context"
	"time"
)

const (
	// maxTransfers is the window of a fast link: eight pieces for each of three large repairs.
	maxTransfers = 24
	// slowTransfer is about the longest that writes should queue behind repairs on the network.
	slowTransfer = 20 * time.Millisecond
)

// Transfer runs a read of one piece from another broker. On a link that is slower than the rate,
// writes queue behind all pieces in flight. While the broker takes writes, each slow read therefore
// narrows the window by one, down to a single read, and any other read widens it.
func (l *Limiter) Transfer(ctx context.Context, read func() error) error {
	if l == nil {
		return read()
	}
	select {
	case l.transfers <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	defer l.endTransfer(time.Now())
	return read()
}

// endTransfer never blocks, because transfers holds the caller's slot and the withheld ones.
func (l *Limiter) endTransfer(began time.Time) {
	delaysWrites := time.Since(began) > slowTransfer && l.HasWrites()
	l.mu.Lock()
	defer l.mu.Unlock()
	if delaysWrites && l.withheld < maxTransfers-1 {
		l.withheld++
		return
	}
	<-l.transfers
	if !delaysWrites && l.withheld > 0 {
		l.withheld--
		<-l.transfers
	}
}

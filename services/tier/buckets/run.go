package buckets

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/services/tier/topics"
)

// Run keeps the claims on all buckets that this cluster writes to, and tries out the broker's own, until ctx ends. Close comes after it, and after all who use buckets.
func (bs *Buckets) Run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { bs.examine(ctx) })
	tick := time.NewTicker(topics.LookEvery)
	defer tick.Stop()
	for {
		for _, url := range bs.Claimed() {
			if b, err := bs.Get(ctx, url); err == nil {
				running.Go(func() { bs.look(ctx, b) })
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// look looks after the claim on one bucket.
func (bs *Buckets) look(ctx context.Context, b *Bucket) {
	if bs.leaveMoved(b) {
		return
	}
	before := b.Taken()
	b.Look(ctx)
	if before && !b.Taken() { // it was reclaimed, and others have written
		b.Explained.Forget()
	}
	if b.Taken() && !before {
		bs.log.ErrorContext(ctx, "nothing is written to the bucket any more", "bucket", b.URL, "reason", claim.ErrTaken, "what_to_do", claim.Help)
	}
}

// Claimed are the buckets that this cluster writes to or has written to: the broker's own, those that policies of topics name, and those with a claim on record.
func (bs *Buckets) Claimed() (out []string) {
	add := func(url string) {
		if url != "" && !slices.Contains(out, url) {
			out = append(out, url)
		}
	}
	add(bs.topics.Place(bs.topics.Bucket).URL)
	for t := range bs.topics.All() {
		add(bs.topics.Place(bs.topics.Policy(t).Bucket).URL)
	}
	for _, b := range bs.topics.CachedState().Buckets {
		if b.MovedTo == "" {
			add(b.URL)
		}
	}
	return out
}

// Lost reports whether another copy of this cluster has a bucket.
func (bs *Buckets) Lost(url string) bool {
	at := bs.topics.Place(url)
	bs.mu.Lock()
	defer bs.mu.Unlock()
	b := bs.byPlace[at]
	return b != nil && b.Taken()
}

// CloseSource closes the bucket that a restore has read, unless this cluster writes to it, or has something there, or nobody can tell: who names many buckets
// must not fill a broker's memory. The caller sees to it that no other restore reads it.
func (bs *Buckets) CloseSource(ctx context.Context, url string) error {
	at := bs.topics.Place(url)
	if slices.ContainsFunc(bs.Claimed(), func(other string) bool { return bs.topics.Place(other) == at }) {
		return nil
	}
	if bs.unused(ctx, at.URL) != nil {
		return nil
	}
	bs.mu.Lock()
	b := bs.byPlace[at]
	delete(bs.byPlace, at)
	delete(bs.failed, at)
	bs.mu.Unlock()
	if b == nil {
		return nil
	}
	over, cancel := context.WithCancel(ctx)
	cancel()
	if err := errors.Join(b.Cold.Run(over), b.opened.Close()); err != nil {
		return fmt.Errorf("close bucket %s: %w", at.URL, err)
	}
	return nil
}

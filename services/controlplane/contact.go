package controlplane

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

const (
	// contactInterval is the time between two probes of a vnode's leader.
	contactInterval = time.Second
	// contactElections is how many election timeouts, of at least a second, a
	// probe may take. An ordinary change of leader fits in.
	contactElections = 3
)

// monitorContact probes each vnode with linearizable reads until ctx ends.
// Knowing a leader proves less: a non-voting replica never forgets its leader,
// and neither does one whose disk hangs.
func (c *Core) monitorContact(ctx context.Context) {
	var probes jobs.Group
	defer probes.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	probed, epoch := map[*vnodeReplica]bool{}, time.Now()
	for pause.For(ctx, contactInterval) == nil {
		for _, r := range c.routes.Load().vnodes {
			if r.started.Load() && !probed[r] {
				probed[r] = true
				probes.Start(ctx, "shard-probes", func(ctx context.Context) { c.probeLeader(ctx, r, epoch) })
			}
		}
	}
}

// probeLeader probes at whole intervals after epoch, so that the probes of all vnodes share their
// network messages and wakeups.
func (c *Core) probeLeader(ctx context.Context, r *vnodeReplica, epoch time.Time) {
	for wait := time.Duration(0); pause.For(ctx, wait) == nil && c.routes.Load().vnode(r.vnode) != nil; {
		probe, cancel := context.WithTimeout(ctx, contactElections*max(c.cfg.ElectionTimeout, time.Second))
		_, err := c.readVnode(probe, r) // clears r.stale
		cancel()
		wait = contactInterval - time.Since(epoch)%contactInterval
		if err == nil || ctx.Err() != nil {
			continue
		}
		wait = contactInterval / 100
		if !r.stale.Swap(true) {
			c.notifyLeaderChanged() // ends the long polls
		}
	}
}

// CheckContact returns storage.ErrUnavailable if this broker has had no contact
// with the metadata leader of a topic for several seconds. It does not block.
// Nil bounds the age of the cache; it does not replace a linearizable read.
func (c *Core) CheckContact(topic string) error {
	if r := c.routes.Load().find(topic); r != nil && r.stale.Load() {
		return fmt.Errorf(
			"this broker has lost contact with the leader of metadata shard %d; retry at another broker: %w",
			r.vnode, storage.ErrUnavailable)
	}
	return nil
}

// CountContacts returns for how many metadata shards CheckContact succeeds, and fails. It
// omits a shard that a split is preparing, which owns no topic and can have a single voter.
func (c *Core) CountContacts() (kept, lost int) {
	routes := c.routes.Load()
	for _, r := range routes.vnodes {
		if v := routes.ring.Vnode(r.vnode); v != nil && v.IsPreparing() {
			continue
		}
		if r.stale.Load() {
			lost++
		} else {
			kept++
		}
	}
	return kept, lost
}

package coordinator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

const (
	// removeRetryDelay is the delay between attempts to remove a deleted topic.
	removeRetryDelay = 5 * time.Second
	// removeAttemptsPerWarning limits the warnings to one a minute.
	removeAttemptsPerWarning = 12
	// dropTimeout bounds the deletion of one replica.
	dropTimeout = 10 * time.Second
	// fenceRetry is the time between two attempts to fence a replica of a deleted topic.
	fenceRetry = 100 * time.Millisecond
	// fenceConcurrency is how many segments of a deleted topic are fenced at a time.
	fenceConcurrency = 64
	// A new topic waits up to endsWait for the seals of a draining topic with its name.
	endsWait, endsPoll = time.Second, 10 * time.Millisecond
)

// sealDraining seals the open segments of a draining topic, so that they can be uploaded.
func (c *Coordinator) sealDraining(t *metadata.Topic) {
	for _, r := range t.Owners() {
		if r.Open != nil {
			c.startSeal(r.Open.ID, replication.ReasonDelete)
		}
	}
}

// startRemove removes a discarded topic in the background, unless that is in progress.
func (c *Coordinator) startRemove(uid storage.TopicUID) {
	c.spawnOne(uid, "remove "+uid.String(), func(ctx context.Context) {
		recorded := c.deps.BeforeTopicRemoval == nil
		for tries := 0; ; tries++ {
			t, ok := c.deps.ControlPlane.CachedTopicByUID(uid)
			if !ok || !c.isCoordinatorOf(uid) {
				return
			}
			// The last manifest is written while the replicas are dropped. An offline broker then
			// does not delay the manifest, and a bucket outage does not delay the drops.
			var recording each.ErrGroup
			if !recorded {
				recording.Go(func() error { return c.deps.BeforeTopicRemoval(ctx, t) })
			}
			err := c.dropReplicas(ctx, t)
			recordErr := recording.Wait()
			if recorded = recordErr == nil; !recorded {
				err = errors.Join(err, fmt.Errorf("last manifest of topic %s: %w", t.Name, recordErr))
			}
			// The topic is forgotten last. Its entry is the fact that permits the drops (INV-R8),
			// and lets another coordinator resume them after a crash.
			if err == nil {
				err = c.forgetTopic(ctx, t)
			}
			if err == nil || ctx.Err() != nil || errors.Is(err, storage.ErrTopicNotFound) {
				return
			}
			if tries%removeAttemptsPerWarning == 0 {
				c.log.WarnContext(ctx, "failed to remove the data of a deleted topic; will retry",
					"topic", t.Name, "uid", uid.String(), "error", err)
			}
			_ = pause.For(ctx, removeRetryDelay)
		}
	})
}

// dropReplicas deletes all listed replicas of a deleted topic, and then any other local files with
// its uid.
func (c *Coordinator) dropReplicas(ctx context.Context, t *metadata.Topic) error {
	failed := map[storage.BrokerID]error{} // one broker that is down must not keep the data on the others
	for _, r := range t.Ranges() {
		segs := r.Sealed
		if r.Open != nil {
			segs = append(segs[:len(segs):len(segs)], r.Open)
		}
		for _, seg := range segs {
			for _, b := range seg.Replicas {
				if c.deps.ControlPlane.CachedState().WasRemoved(b) {
					continue // its disk can never rejoin
				}
				if failed[b] == nil {
					failed[b] = c.dropReplica(ctx, b, seg.ID)
				}
			}
		}
	}
	if err := errors.Join(slices.Collect(maps.Values(failed))...); err != nil {
		return err
	}
	local, err := c.deps.Store.ListTopic(t.UID)
	if err != nil {
		return err
	}
	for _, id := range local {
		if err := c.deps.Replicas(c.cfg.Self).Drop(ctx, id); err != nil {
			return err
		}
	}
	return nil
}

func (c *Coordinator) forgetTopic(ctx context.Context, t *metadata.Topic) error {
	if err := c.deps.ControlPlane.ForgetTopic(ctx, t.Name, t.UID); err != nil {
		return err
	}
	c.log.InfoContext(ctx, "topic removed", "topic", t.Name, "uid", t.UID.String())
	return nil
}

func (c *Coordinator) dropReplica(ctx context.Context, b storage.BrokerID, id storage.SegmentID) error {
	replicas, err := c.replicaClient(b)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, dropTimeout)
	defer cancel()
	return replicas.Drop(ctx, id)
}

// FenceTopic returns nil once no open segment of a deleted topic can commit an
// append. Any broker may call it. It returns storage.ErrUnavailable if ctx ends
// first.
func (c *Coordinator) FenceTopic(ctx context.Context, t *metadata.Topic) error {
	var segments each.ErrGroup
	segments.SetLimit(fenceConcurrency)
	for _, r := range t.Ranges() {
		if r.Open != nil {
			segments.Go(func() error { return c.fenceSegment(ctx, r.Open) })
		}
	}
	if err := segments.Wait(); err != nil {
		return err
	}
	c.awaitEnds(ctx, t.UID)
	return nil
}

// awaitEnds waits briefly until a draining topic is sealed. The next topic of its name then
// continues at its highest Kafka offset. Otherwise the offsets jump, which is safe too.
func (c *Coordinator) awaitEnds(ctx context.Context, uid storage.TopicUID) {
	limit := endsWait
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/2)
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for {
		t, ok := c.deps.ControlPlane.CachedTopicByUID(uid)
		isSealing := ok && t.IsDraining() && t.Partitions.Epoch > 0 && t.HasOpenSegment()
		if !isSealing || pause.For(ctx, endsPoll) != nil {
			return
		}
	}
}

// fenceSegment fences replicas until fewer than a write quorum are left.
func (c *Coordinator) fenceSegment(ctx context.Context, seg *metadata.Segment) error {
	var calls each.Group
	defer calls.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	fenced := make(chan storage.BrokerID, len(seg.Replicas))
	for _, b := range seg.Replicas {
		calls.Go(func() {
			for !c.fenceReplica(ctx, b, seg) {
				if pause.For(ctx, fenceRetry) != nil {
					return
				}
			}
			fenced <- b
		})
	}
	// A commit needs a quorum of unfenced replicas, so the remaining replicas need not respond.
	for left := slices.Clone(seg.Replicas); len(left) >= int(seg.Quorum); {
		select {
		case b := <-fenced:
			left = slices.DeleteFunc(left, func(other storage.BrokerID) bool { return other == b })
		case <-ctx.Done():
			return fmt.Errorf("a deleted topic with this name could still accept writes on brokers %v, "+
				"which do not respond; "+
				"restart or decommission them, or use another name: %w", left, storage.ErrUnavailable)
		}
	}
	return nil
}

// fenceReplica reports whether a replica will never accept another append.
func (c *Coordinator) fenceReplica(ctx context.Context, b storage.BrokerID, seg *metadata.Segment) bool {
	if c.deps.ControlPlane.CachedState().WasRemoved(b) {
		return true
	}
	replicas, err := c.replicaClient(b)
	if err == nil {
		_, err = replicas.Fence(ctx, seg.ID, seg.Header())
	}
	return err == nil || errors.Is(err, storage.ErrSealed) || errors.Is(err, storage.ErrDamaged)
}

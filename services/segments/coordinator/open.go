package coordinator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

const (
	ensureOpenTimeout = 10 * time.Second
	// openTimeout is how long an open may take before the segment is abandoned and placed
	// elsewhere. It doubles with each consecutive abandoned segment, up to maxOpenTimeout, because
	// every new segment adds load to slow disks.
	openTimeout    = 2 * time.Second
	maxOpenTimeout = time.Minute
	openRetryDelay = 500 * time.Millisecond
	// maxSealsPerOpen limits the segments that one call seals before it fails.
	maxSealsPerOpen = 5
	// maxLateOpens limits the concurrent retries at one follower.
	maxLateOpens = 16
)

// ensureOpenLocally implements EnsureOpenSegment on the coordinator. It opens a segment if there is
// none, and replaces one that can no longer be served.
func (c *Coordinator) ensureOpenLocally(ctx context.Context, id storage.RangeID) (*metadata.Segment, error) {
	ch := c.once.DoChan("head "+id.String(), func() (any, error) {
		work, cancel := context.WithTimeout(context.WithoutCancel(ctx), ensureOpenTimeout)
		defer cancel()
		var seg *metadata.Segment
		err := errPanicked
		c.guard(func() { seg, err = c.openOrReplaceSegment(work, id) })
		return seg, err
	})
	select {
	case r := <-ch:
		if r.Err != nil {
			return nil, r.Err
		}
		return r.Val.(*metadata.Segment), nil
	case <-ctx.Done():
		return nil, c.explainNotOpen(id)
	}
}

func (c *Coordinator) explainNotOpen(id storage.RangeID) error {
	if by := c.Blocked(id); by != "" {
		return fmt.Errorf("range %s is blocked: %s: %w", id, by, storage.ErrUnavailable)
	}
	return fmt.Errorf("range %s has no open segment yet: %w", id, storage.ErrUnavailable)
}

// openOrReplaceSegment returns an open segment that its primary serves. Each round takes the
// range's open segment, or adds one to the metadata, and opens its replicas. A segment that cannot
// be served is sealed, and never just dropped, because it may have acknowledged records.
func (c *Coordinator) openOrReplaceSegment(ctx context.Context, id storage.RangeID) (*metadata.Segment, error) {
	c.prioritize(id)
	// The caller can know of a new range before the cache of this broker does.
	c.awaitRange(ctx, id, func(r *metadata.Range) bool { return r != nil })
	refreshed := false
	for seals := 0; seals < maxSealsPerOpen; {
		c.awaitReplacement(ctx, id)
		t, r, err := c.findActiveRange(id)
		if err != nil {
			return nil, err
		}
		seg, why := r.Open, replication.ReasonRestart
		if seg == nil {
			// The metadata comes first, because a broker creates a replica only for a segment that
			// is listed as open. After a crash in between, the next call finds the segment and
			// opens its replicas.
			seg, err = c.proposeOpen(ctx, t, r)
			// Clients do not retry this error, so it must not be caused by a stale cache (INV-C15).
			if errors.Is(err, storage.ErrPolicyUnresolved) && !refreshed {
				refreshed = true
				if err = c.refreshCache(ctx, t); err == nil {
					continue
				}
			}
			if errors.Is(err, storage.ErrConflict) {
				// An earlier open has committed, but is not in the cache yet.
				if pause.For(ctx, openRetryDelay/10) != nil {
					return nil, fmt.Errorf("range %s: %w: %w", id, storage.ErrUnavailable, err)
				}
				continue
			}
			if err != nil {
				return nil, err
			}
		}
		// A primary that has restarted never serves the segment again (INV-D5). The segment then
		// goes straight to the seal, with ReasonRestart.
		if c.bootOf(seg.Primary()) == seg.PrimaryBoot() {
			if why, err = c.openReplicas(ctx, seg); err == nil {
				return seg, nil
			}
			if why == "" {
				return nil, err
			}
			if why == replication.ReasonUnconfirmed && !c.shouldRelocate(r, seg) {
				// Some replicas have not confirmed the open. Unless a new placement would be
				// better, retry them: another segment would only add load to slow disks.
				if errors.Is(err, storage.ErrDiskFull) {
					return nil, err
				}
				if pause.For(ctx, openRetryDelay) != nil {
					return nil, err
				}
				continue
			}
		}
		if err := c.sealSegment(ctx, seg.ID, why); err != nil {
			return nil, err
		}
		seals++
	}
	return nil, fmt.Errorf("range %s: segments are sealed as fast as they are opened: %w", id, storage.ErrUnavailable)
}

// shouldRelocate reports whether to abandon an unconfirmed segment: its timeout has passed, and a
// new placement would have healthier replicas or a better primary.
func (c *Coordinator) shouldRelocate(r *metadata.Range, seg *metadata.Segment) bool {
	policy, err := c.NextPolicy(r)
	if err != nil {
		return false
	}
	next, err := c.placeSegment(storage.SegmentID{Range: r.ID, Seq: seg.ID.Seq + 1}, policy)
	avoid := c.listAvoided(r.ID)
	brokers := c.brokersByID()
	failed := func(set []storage.BrokerID) (n int) {
		for _, b := range set {
			n += brokers[b].Penalty(avoid)
		}
		return n
	}
	if err != nil {
		return false
	}
	// A quorum can do without a follower, but not without its primary.
	betterPrimary := failed(next[:1]) < failed(seg.Replicas[:1]) && c.isStuckOpening(seg.Primary())
	if !betterPrimary && failed(next) >= failed(seg.Replicas) {
		return false
	}
	// The timeout doubles for each segment that was abandoned directly before this one.
	timeout := openTimeout
	for _, old := range slices.Backward(r.Sealed) {
		if old.State != metadata.SegmentAbandoned || timeout >= maxOpenTimeout {
			break
		}
		timeout *= 2
	}
	now := c.readClocks()
	return now.isAhead(seg.CreateTime) || time.Duration(now.chooseTime()-seg.CreateTime) >= timeout
}

func (c *Coordinator) findActiveRange(id storage.RangeID) (*metadata.Topic, *metadata.Range, error) {
	t, err := c.deps.ControlPlane.CachedActiveTopic(id.Topic)
	if err != nil {
		return nil, nil, fmt.Errorf("topic %s: %w", id.Topic, err)
	}
	r := t.Range(id)
	if r == nil || r.State != metadata.RangeActive {
		return nil, nil, fmt.Errorf("range %s is not active: %w", id, storage.ErrStaleRoute)
	}
	return t, r, nil
}

// proposeOpen adds the next segment of a range to the metadata.
func (c *Coordinator) proposeOpen(
	ctx context.Context, t *metadata.Topic, r *metadata.Range,
) (*metadata.Segment, error) {
	cmd, err := c.buildOpenCommand(t, r, r.SealedEnd, c.chooseCreateTime(t, r, 0), "")
	if err != nil {
		c.setBlocked(r.ID, err.Error())
		return nil, err
	}
	seg, err := c.deps.ControlPlane.OpenSegment(ctx, *cmd)
	if err != nil {
		return nil, fmt.Errorf("open segment of range %s: %w", r.ID, err)
	}
	c.setBlocked(r.ID, "")
	return seg, nil
}

// openReplicas opens a segment on its followers, and then on its primary once that completes a
// quorum. Late followers are retried in the background. With an error, why is the reason to seal
// the segment, or "" if that would not help. Concurrent calls share one attempt, because a broker
// rejects a second open while the first is in progress.
func (c *Coordinator) openReplicas(ctx context.Context, seg *metadata.Segment) (why replication.Reason, err error) {
	out, err, _ := c.once.Do("open "+seg.ID.String(), func() (any, error) {
		why, err := c.openSet(context.WithoutCancel(ctx), seg) // its calls have deadlines of their own
		c.recordOpenResult(seg.ID, err)
		return why, err
	})
	return out.(replication.Reason), err
}

func (c *Coordinator) openSet(ctx context.Context, seg *metadata.Segment) (why replication.Reason, err error) {
	c.opens <- struct{}{} // every holder has a timeout of a few seconds
	defer func() { <-c.opens }()
	o := wire.Open{
		Header: seg.Header(), Set: seg.Replicas, Quorum: int(seg.Quorum), Boot: seg.PrimaryBoot(),
		InReserve: c.mayUseReserve(seg.ID.Range),
	}
	results := make(chan openResult, len(seg.Replicas))
	for _, b := range seg.Replicas[1:] {
		if !c.spawn(func(ctx context.Context) {
			err := errPanicked
			defer func() { results <- openResult{b, err} }()
			err = c.openReplica(ctx, b, o)
		}) {
			return "", storage.ErrClosed
		}
	}
	// The primary is counted in advance. It accepts appends as soon as it is opened, so it is
	// opened last, when enough followers exist to commit them.
	confirmed, responded := 1, 0
	var late []storage.BrokerID
	var errs []error
	for ; responded < len(seg.Replicas)-1 && confirmed < int(seg.Quorum); responded++ {
		a := <-results
		switch {
		case a.err == nil:
			confirmed++
			continue
		case isFencedOrSealed(a.err):
			return replication.ReasonFenced, a.err
		}
		late, errs = append(late, a.b), append(errs, a.err)
	}
	if confirmed < int(seg.Quorum) {
		c.avoidBrokers(seg.ID.Range, late...)
		hasOtherError := slices.ContainsFunc(errs, func(err error) bool {
			return !errors.Is(err, storage.ErrDiskFull)
		})
		if !hasOtherError {
			return replication.ReasonUnconfirmed,
				fmt.Errorf("segment %s: %d replicas have disk space, %d are needed: %w",
					seg.ID, confirmed, seg.Quorum, storage.ErrDiskFull)
		}
		return replication.ReasonUnconfirmed,
			fmt.Errorf("segment %s: %d replicas confirmed the open, %d are needed: %w: %w",
				seg.ID, confirmed, seg.Quorum, storage.ErrUnavailable, errors.Join(errs...))
	}
	err = c.openReplica(ctx, seg.Primary(), o)
	switch {
	case err == nil:
		c.retryLateFollowers(seg, o, late, results, len(seg.Replicas)-1-responded)
		return "", nil
	case isFencedOrSealed(err):
		return replication.ReasonFenced, err
	}
	c.avoidBrokers(seg.ID.Range, seg.Primary())
	return replication.ReasonUnconfirmed, err
}

// openResult is the result of opening one replica.
type openResult struct {
	b   storage.BrokerID
	err error
}

// isFencedOrSealed reports whether a replica can never be opened. If the metadata lists its segment
// as open, the segment must be sealed.
func isFencedOrSealed(err error) bool {
	return errors.Is(err, storage.ErrStaleBoot) || errors.Is(err, storage.ErrSealed) ||
		errors.Is(err, storage.ErrFenced)
}

func (c *Coordinator) openReplica(ctx context.Context, b storage.BrokerID, o wire.Open) error {
	w, err := c.replicaClient(b)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, openTimeout)
	defer cancel()
	began := c.deps.Now()
	err = w.Open(ctx, o)
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil {
		delete(c.failingSince, b)
	} else if c.failingSince[b].IsZero() {
		c.failingSince[b] = began
	}
	return err
}

// isStuckOpening distinguishes a stuck broker from a slow one, for which a new segment would only
// add load.
func (c *Coordinator) isStuckOpening(b storage.BrokerID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	since, failing := c.failingSince[b]
	return failing && c.deps.Now().Sub(since) >= 3*openTimeout
}

// retryLateFollowers has the idempotent open retried until all followers have confirmed or the
// segment is sealed. late have already failed, and pending more will arrive on results.
func (c *Coordinator) retryLateFollowers(
	seg *metadata.Segment, o wire.Open, late []storage.BrokerID, results <-chan openResult, pending int,
) {
	for _, b := range late {
		c.addLateOpen(b, seg.ID, o)
	}
	if pending == 0 {
		return
	}
	c.spawn(func(context.Context) {
		for range pending {
			if a := <-results; a.err != nil {
				c.addLateOpen(a.b, seg.ID, o)
			}
		}
	})
}

// addLateOpen queues an open for a follower. One goroutine retries all opens of a broker, so that
// an outage costs the same for any number of segments.
func (c *Coordinator) addLateOpen(b storage.BrokerID, id storage.SegmentID, o wire.Open) {
	lock := locks.Acquire(&c.mu)
	defer lock.Release()
	first := c.lateOpens[b] == nil
	if first {
		c.lateOpens[b] = map[storage.SegmentID]wire.Open{}
	}
	c.lateOpens[b][id] = o
	lock.Release()
	if first {
		c.spawn(func(ctx context.Context) {
			for more := true; more && pause.For(ctx, openRetryDelay) == nil; {
				jobs.Guard(ctx, func() { more = c.retryLateOpens(ctx, b) })
			}
		})
	}
}

// retryLateOpens retries the opens of a follower in random order, until one fails. It reports
// whether any are left.
func (c *Coordinator) retryLateOpens(ctx context.Context, b storage.BrokerID) (more bool) {
	c.mu.Lock()
	opens := maps.Clone(c.lateOpens[b])
	c.mu.Unlock()
	forget := func(id storage.SegmentID) {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.lateOpens[b], id)
	}
	absent := c.brokersByID()[b].Absent
	calls, failed := each.WithContext(ctx)
	calls.SetLimit(maxLateOpens)
	for id, o := range opens {
		if !c.stillOpen(id) {
			forget(id)
			continue
		}
		if absent || failed.Err() != nil {
			break
		}
		calls.Go(func() error {
			if err := c.openReplica(ctx, b, o); err != nil && !isFencedOrSealed(err) {
				return err
			}
			forget(id)
			return nil
		})
	}
	_ = calls.Wait() // the next round retries
	c.mu.Lock()
	defer c.mu.Unlock()
	if more = len(c.lateOpens[b]) > 0; !more {
		delete(c.lateOpens, b)
	}
	return more
}

func (c *Coordinator) stillOpen(id storage.SegmentID) bool {
	t, ok := c.deps.ControlPlane.CachedTopicByUID(id.Range.Topic)
	if !ok || t.State != metadata.TopicActive {
		return false
	}
	seg := t.Segment(id)
	return seg != nil && seg.State == metadata.SegmentOpen
}

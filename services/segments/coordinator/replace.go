package coordinator

import (
	"context"
	"errors"
	"fmt"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/demand"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

const (
	// replaceTries limits the attempts when a concurrent seal interferes.
	replaceTries = 5
	// replaceTimeout bounds a replacement, changes of the coordinator included.
	replaceTimeout = 30 * time.Second
	// mergePartnerWait is how long a fenced range waits for the other half of a merge before it
	// resumes unmerged.
	mergePartnerWait = time.Second
)

// sealHook commits a seal as part of a larger command. If it returns false, the seal is proposed on
// its own.
type sealHook func(context.Context, *metadata.SealSegment) (recorded bool)

// Replace splits one range, or merges two sibling ranges given in keyspace order, and returns the
// new ranges. It is idempotent and runs on the topic's coordinator. Errors: storage.ErrConflict
// (they were replaced differently), storage.ErrInvalid, storage.ErrTooLarge (too many ranges),
// storage.ErrTopicNotFound, storage.ErrUnavailable.
func (c *Coordinator) Replace(ctx context.Context, ids ...storage.RangeID) ([]storage.RangeID, error) {
	return c.replace(ctx, terms{}, ids)
}

// Repartition is like Replace, for a step that leaves the topic with a number of partitions. See
// metadata.ReplaceRanges.
func (c *Coordinator) Repartition(
	ctx context.Context, partitions uint32, unlessUpdatedAfter uint64, ids ...storage.RangeID,
) error {
	_, err := c.replace(ctx, terms{partitions: &partitions, unlessUpdatedAfter: unlessUpdatedAfter}, ids)
	return err
}

// ReplaceAutomatically is like Replace, for a step of a decision that this broker has made as the
// topic's coordinator.
func (c *Coordinator) ReplaceAutomatically(
	ctx context.Context, decision demand.Decision, ids ...storage.RangeID,
) ([]storage.RangeID, error) {
	t, err := c.deps.ControlPlane.CachedActiveTopic(ids[0].Topic)
	if err != nil {
		return nil, fmt.Errorf("topic %s: %w", ids[0].Topic, err)
	}
	on := terms{decision: &decision}
	if len(ids) == 1 { // other splits can have used up the room since the decision
		policy, _ := c.deps.ControlPlane.CachedPolicyOf(t)
		on.atMost = uint32(policy.MaxRanges)
	}
	return c.replaceLocally(ctx, on, ids)
}

// terms holds the optional fields of metadata.ReplaceRanges.
type terms struct {
	atMost             uint32
	partitions         *uint32
	unlessUpdatedAfter uint64
	decision           *demand.Decision // never sent to another coordinator
}

func (c *Coordinator) replace(ctx context.Context, on terms, ids []storage.RangeID) ([]storage.RangeID, error) {
	if len(ids) == 0 {
		return nil, fmt.Errorf("no range given: %w", storage.ErrInvalid)
	}
	ctx, cancel := context.WithTimeout(ctx, replaceTimeout)
	defer cancel()
	for {
		next, err := c.replaceAtCoordinator(ctx, on, ids)
		if !errors.Is(err, storage.ErrStaleRoute) || pause.For(ctx, 50*time.Millisecond) != nil {
			return next, err
		}
	}
}

func (c *Coordinator) replaceAtCoordinator(
	ctx context.Context, on terms, ids []storage.RangeID,
) ([]storage.RangeID, error) {
	uid := ids[0].Topic
	b, ok := c.deps.ControlPlane.CoordinatorOf(uid)
	switch {
	case !ok:
		if _, err := c.deps.ControlPlane.CachedActiveTopic(uid); err != nil {
			return nil, fmt.Errorf("topic %s: %w", uid, err)
		}
		return nil, fmt.Errorf("the topic's metadata has no leader: %w", storage.ErrStaleRoute)
	case b == c.cfg.Self:
		return c.replaceLocally(ctx, on, ids)
	}
	client, err := c.coordinatorClient(b)
	if err != nil {
		return nil, err
	}
	req := &intrav1.ReplaceRangesRequest{
		AtMost: on.atMost, Partitions: on.partitions, UnlessUpdatedAfter: on.unlessUpdatedAfter,
	}
	for _, id := range ids {
		req.Ranges = append(req.Ranges, rpc.RangeKey(id))
	}
	var res *intrav1.ReplaceRangesResponse
	err = c.callCoordinator(ctx, uid, b, func(ctx context.Context) (err error) {
		res, err = client.ReplaceRanges(ctx, req)
		return err
	})
	if err != nil {
		return nil, err
	}
	return parseRanges(res.GetRanges())
}

func parseRanges(keys []*intrav1.RangeKey) (ids []storage.RangeID, err error) {
	for _, k := range keys {
		id, err := rpc.ParseRangeKey(k)
		if err != nil {
			return nil, err
		}
		ids = append(ids, id)
	}
	return ids, nil
}

func (c *Coordinator) replaceLocally(ctx context.Context, on terms, ids []storage.RangeID) ([]storage.RangeID, error) {
	ctx, cancel := context.WithTimeout(ctx, ensureOpenTimeout)
	defer cancel()
	for try := 1; ; try++ {
		known, err := c.deps.ControlPlane.CachedActiveTopic(ids[0].Topic)
		if err != nil {
			return nil, fmt.Errorf("topic %s: %w", ids[0].Topic, err)
		}
		t, err := c.deps.ControlPlane.ReadTopic(ctx, known.Name)
		if err != nil {
			return nil, err
		}
		next, final, err := c.replaceOnce(ctx, t, on, ids)
		switch {
		case err == nil:
			into := next.Range(ids[0]).Children
			c.openFirstSegments(ctx, into)
			return into, nil
		case final || !errors.Is(err, storage.ErrConflict):
			return nil, err
		case try == replaceTries: // not wrapped, because a conflict is not retriable
			return nil, fmt.Errorf("segments keep changing (%s); retry: %w", storage.Text(err), storage.ErrUnavailable)
		}
	}
}

// replaceOnce seals the open segments and replaces the ranges in one command. final means that a
// retry cannot succeed.
func (c *Coordinator) replaceOnce(
	ctx context.Context, t *metadata.Topic, on terms, ids []storage.RangeID,
) (next *metadata.Topic, final bool, err error) {
	cmd := metadata.ReplaceRanges{
		TopicName: t.Name, Topic: t.UID, Ranges: ids, AtMost: on.atMost, Partitions: on.partitions,
		UnlessUpdatedAfter: on.unlessUpdatedAfter, Decision: on.decision,
	}
	final = cmd.IsOvertaken(t)
	var open []storage.SegmentID
	for _, id := range ids {
		r := t.Range(id)
		if r == nil {
			return nil, true, fmt.Errorf("topic %s has no range %s: %w", t.Name, id, storage.ErrInvalid)
		}
		final = final || r.State != metadata.RangeActive // already replaced
		if r.Open != nil {
			open = append(open, r.Open.ID)
		}
	}
	// Try without seals first, so that an invalid request seals nothing. If the request is valid
	// and a range has an open segment, the result is a conflict.
	next, err = c.deps.ControlPlane.ReplaceRanges(ctx, cmd)
	needsSeals := !final && errors.Is(err, storage.ErrConflict) && len(open) > 0
	if !needsSeals {
		return next, final, err
	}
	defer c.markReplacing(ids)()
	// This fences the segments. Their seals go into the command that replaces the ranges. No
	// segment can thus be opened in an old range between its seal and its replacement.
	found, err := c.sealTogether(ctx, open)
	for _, f := range found {
		defer close(f.recorded) // after a panic, the seal learns that it was not recorded
		cmd.Seals = append(cmd.Seals, f.seal)
	}
	if err == nil {
		next, err = c.deps.ControlPlane.ReplaceRanges(ctx, cmd)
	}
	// After a failure, each seal is proposed on its own, so that its range accepts writes again.
	for _, f := range found {
		f.recorded <- err == nil
	}
	if err == nil {
		c.log.InfoContext(ctx, "ranges replaced",
			"topic", t.Name, "ranges", fmt.Sprint(ids), "by", fmt.Sprint(next.Range(ids[0]).Children))
	}
	return next, final, err
}

// markReplacing makes opens and seals of the ranges wait until unmark is called. Otherwise each
// rejected producer would seal the segment itself and open another in the old range.
func (c *Coordinator) markReplacing(ids []storage.RangeID) (unmark func()) {
	done := make(chan struct{})
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, id := range ids {
		c.changes[id] = done
	}
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		for _, id := range ids {
			if c.changes[id] == done {
				delete(c.changes, id)
			}
		}
		close(done)
	}
}

// awaitReplacement waits until a range is not being replaced, or ctx ends.
func (c *Coordinator) awaitReplacement(ctx context.Context, id storage.RangeID) {
	c.mu.Lock()
	done := c.changes[id]
	c.mu.Unlock()
	if done != nil {
		select {
		case <-done:
		case <-ctx.Done():
		}
	}
}

// pendingSeal is a prepared seal that waits to learn whether it was committed.
type pendingSeal struct {
	seal     *metadata.SealSegment
	recorded chan<- bool
}

// sealTogether runs the seal protocol on each segment, up to the commit. The caller must respond to
// every returned seal, even on error.
func (c *Coordinator) sealTogether(ctx context.Context, open []storage.SegmentID) (all []pendingSeal, err error) {
	why := replication.ReasonSplit
	if len(open) > 1 {
		why = replication.ReasonMerge
	}
	held, results := make(chan pendingSeal), make(chan error, len(open))
	done := make(chan struct{}) // closed when held has no receiver
	defer close(done)
	for _, id := range open {
		hold := func(_ context.Context, seal *metadata.SealSegment) bool {
			recorded := make(chan bool, 1)
			select {
			case held <- pendingSeal{seal, recorded}:
				return <-recorded
			case <-done:
				return false
			}
		}
		if !c.spawn(func(ctx context.Context) {
			err := errPanicked
			defer func() { results <- err }()
			err = c.runSealProtocol(ctx, id, why, sealOptions{hook: hold})
		}) {
			return nil, storage.ErrClosed
		}
	}
	var late <-chan time.Time
	for len(all) < len(open) {
		select {
		case f := <-held:
			all = append(all, f)
			late = time.After(mergePartnerWait)
		case err := <-results:
			return all, errors.Join(fmt.Errorf("a segment was sealed concurrently: %w", storage.ErrConflict), err)
		case <-late:
			return all, fmt.Errorf("timed out sealing the other range of the merge: %w", storage.ErrUnavailable)
		case <-ctx.Done():
			return all, fmt.Errorf("seal the open segment: %w: %w", storage.ErrUnavailable, ctx.Err())
		}
	}
	return all, nil
}

// openFirstSegments opens the first segments of new ranges, so that no write has to wait. After a
// failure, the first write retries.
func (c *Coordinator) openFirstSegments(ctx context.Context, ids []storage.RangeID) {
	results := make(chan error, len(ids))
	for _, id := range ids {
		if !c.spawn(func(ctx context.Context) {
			err := errPanicked
			defer func() { results <- err }()
			_, err = c.ensureOpenLocally(ctx, id)
		}) {
			return
		}
	}
	for _, id := range ids {
		if err := <-results; err != nil {
			c.log.InfoContext(ctx, "a new range has no open segment yet", "range", id.String(), "error", err)
		}
	}
}

// ReplaceRanges splits or merges ranges that this broker coordinates.
func (s *Server) ReplaceRanges(
	ctx context.Context, req *intrav1.ReplaceRangesRequest,
) (*intrav1.ReplaceRangesResponse, error) {
	ids, err := parseRanges(req.GetRanges())
	if err != nil {
		return nil, err
	}
	if len(ids) == 0 || !s.c.isCoordinatorOf(ids[0].Topic) {
		return nil, fmt.Errorf("the topic is coordinated elsewhere: %w", storage.ErrStaleRoute)
	}
	on := terms{atMost: req.GetAtMost(), partitions: req.Partitions, unlessUpdatedAfter: req.GetUnlessUpdatedAfter()}
	next, err := s.c.replaceLocally(ctx, on, ids)
	if err != nil {
		return nil, err
	}
	out := &intrav1.ReplaceRangesResponse{}
	for _, id := range next {
		out.Ranges = append(out.Ranges, rpc.RangeKey(id))
	}
	return out, nil
}

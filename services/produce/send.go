package produce

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// headWait is how long a refused batch waits for the range's next segment before it looks again.
const headWait = 100 * time.Millisecond

// maxSeekers bounds for how many ranges a request looks for the next segment at once.
const maxSeekers = 8

// send takes a write down to the range that owns it: in parts, if it straddles ranges. A write that its range does not take now is sent again: the others do not wait for
// it.
func (c *call) send(ctx context.Context, w *write) {
	t, r, err := c.route(w)
	if err == nil && ctx.Err() != nil {
		err = blocked(late(w.err)) // nobody would hear what became of it
	}
	if err != nil {
		c.refuse(w, err)
		return
	}
	if !r.Slice.Holds(w.header.Highest) {
		parts, err := cut(w, slicesOf(w, t.Owners()))
		if err != nil {
			c.refuse(w, err)
			return
		}
		c.replace(w, parts)
		for _, p := range parts {
			c.send(ctx, p)
		}
		return
	}
	w.of = r.ID
	head, sure := r.Open, false
	if w.next != nil && w.next.ID.Range == r.ID && (head == nil || w.next.ID.Seq >= head.ID.Seq) {
		head, sure = w.next, true
	}
	w.next = nil
	if !sure && (head == nil || w.state == returned && w.to.ID == head.ID) { // what returned a write may be served again: EnsureHead finds out
		c.seek(ctx, r, w, true)
		return
	}
	if err := c.hand(ctx, r, head, w); err != nil && c.handleFailure(w, err, stageSubmit) {
		c.seek(ctx, r, w, !sure && isNotServed(err))
	}
}

// route finds the range that owns the first key of a write.
func (c *call) route(w *write) (*metadata.Topic, *metadata.Range, error) {
	t, err := c.s.deps.Topics.CachedActiveTopic(c.topic)
	if err != nil {
		return nil, nil, err
	}
	r := t.RangeAt(w.header.Lowest)
	if r == nil {
		return nil, nil, fmt.Errorf("topic %s owns no range there: %w", t.Name, storage.ErrStaleRoute)
	}
	return t, r, nil
}

// slicesOf are the slices of the ranges that a write straddles.
func slicesOf(w *write, owners []*metadata.Range) []storage.Slice {
	into := make([]storage.Slice, 0, len(owners))
	for _, r := range owners {
		if r.Slice.Last() >= w.header.Lowest && r.Slice.First() <= w.header.Highest {
			into = append(into, r.Slice)
		}
	}
	return into
}

// cut parts a write, in keyspace order.
func cut(w *write, into []storage.Slice) ([]*write, error) {
	cut, err := batch.Split(w.data, into)
	if err != nil {
		return nil, badBatch(w.index, err)
	}
	parts := make([]*write, 0, len(cut))
	for _, p := range cut {
		h, err := batch.ParseHeader(p.Data)
		if err != nil {
			return nil, err
		}
		parts = append(parts, &write{index: w.index, indexes: w.places(p.Indexes), header: h, data: p.Data})
	}
	return parts, nil
}

// places turns places within a write into those that the caller knows.
func (w *write) places(within []uint32) []int32 {
	out := make([]int32, len(within))
	for i, at := range within {
		if out[i] = int32(at); w.indexes != nil {
			out[i] = w.indexes[at]
		}
	}
	return out
}

// hand gives a write to the primary of a segment. It must not overtake an earlier one of its range: only what goes to the same segment, on this broker, stays in
// order by itself. An error means that nothing was appended.
func (c *call) hand(ctx context.Context, r *metadata.Range, head *metadata.Segment, w *write) error {
	c.hear()
	for c.overtakes(r, head) {
		if !c.await(ctx) {
			return errBehind
		}
	}
	w.to, w.state = head, waiting
	if c.behind(w) {
		c.sendAgain(w)
		return nil
	}
	err := c.s.deps.Router.Append(head, w.data, func(a wire.Appended, err error) { c.tell(answer{w, a.AppendTime, a.Duplicate, err}) })
	if err == nil {
		c.sent(w, r)
	}
	return err
}

// seek has a write sent again once its range may take it: when EnsureHead has found its next segment, or else when its record has changed, or in a little while. The
// other ranges of the request go on meanwhile.
func (c *call) seek(ctx context.Context, r *metadata.Range, w *write, ensure bool) {
	if err := c.s.deps.Topics.CheckContact(c.name); err != nil && !c.strict {
		c.refuse(w, err) // this broker would not learn of the next segment, and the client can try another
		return
	}
	backOff := errors.Is(w.err, storage.ErrUnavailable) // EnsureHead may return the segment that refused it
	w.seeks = true
	c.later(w)
	if c.seeking[r.ID] {
		return
	}
	if c.seeking == nil {
		c.seeking, c.places = map[storage.RangeID]bool{}, make(chan struct{}, maxSeekers)
	}
	c.seeking[r.ID] = true
	c.seekers.Go(func() {
		if backOff && pause.For(ctx, headWait) != nil {
			return
		}
		f := found{of: r.ID}
		select {
		case c.places <- struct{}{}:
			defer func() { <-c.places }()
		case <-ctx.Done():
			return
		}
		if ensure {
			f.head, f.err = c.s.deps.Heads.EnsureHead(ctx, c.topic, r.ID)
		}
		if errors.Is(f.err, storage.ErrOutcomeUnknown) { // of opening the segment: the batch was not sent
			f.err = fmt.Errorf("%s: %w", f.err.Error(), storage.ErrUnavailable)
		}
		if !ensure || classify(f.err, stageLookup, c.strict) == actionRetry {
			c.awaitHead(ctx, r)
		}
		c.mu.Lock()
		c.found = append(c.found, f)
		c.mu.Unlock()
		c.wake()
	})
}

// awaitHead waits until the range's record has changed, or a little.
func (c *call) awaitHead(ctx context.Context, r *metadata.Range) {
	wait, cancel := context.WithTimeout(ctx, headWait)
	defer cancel()
	// The outcome does not matter: whoever asked looks again.
	_, _ = c.s.deps.Topics.Await(wait, c.topic, func(t *metadata.Topic) bool {
		now := t.Range(r.ID)
		return now == nil || now.State != r.State || (now.Open == nil) != (r.Open == nil) || now.Open != nil && now.Open.ID != r.Open.ID
	})
}

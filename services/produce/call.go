package produce

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

// write is one batch of a request on its way into the log, or a part of one that was cut.
type write struct {
	index   int     // in the request: of the batch, or of its first record
	indexes []int32 // of the request's records, if it carried records; of a part: the places of its records in the batch, or in the request
	header  batch.Header
	data    []byte
	whole   *write   // of a part: what it was cut from
	parts   []*write // of one that was cut: each has an outcome of its own

	state state
	to    *metadata.Segment // that it was given to last
	next  *metadata.Segment // that it is to be given to: it is known to be served
	of    storage.RangeID   // that it was to be given to last
	seeks bool              // its range has no segment that takes it: see call.seek
	at    storage.Time      // written: when
	known bool              // written: by an earlier attempt
	err   error             // refused, unknown: why; else what kept it from being written so far
}

// state is how far a write is. The last three are outcomes.
type state int

const (
	waiting  state = iota // to be given to a primary
	underWay              // a primary has it
	returned              // a primary had it and did not append it: it is sent again, by another route
	written               // a quorum has it on stable storage
	refused               // nothing of it is in the log
	unknown               // it may be in the log
)

// call is one request on its way into the log. All of it belongs to the goroutine of the request, but for the answers of primaries, and what became of looking for the
// next segment of a range: they come on others. No range waits for another one.
type call struct {
	s      *Service
	topic  storage.TopicUID
	name   string // of the topic
	strict bool   // every record must be stored, so a blocked range is waited for
	writes []*write
	open   int      // writes, and parts of them, without an outcome
	again  []*write // to be sent again in the next round
	moved  bool     // some of them were not looked at since they came, or since they wait no longer
	ways   map[storage.RangeID]way

	topicDeleted bool // a write was refused for that reason

	seeking map[storage.RangeID]bool // whose next segment is looked for
	seekers sync.WaitGroup
	places  chan struct{} // for those that are at work

	mu      sync.Mutex
	answers []answer
	found   []found
	news    chan struct{} // has a token when an answer has come, or a segment was found
}

// way is what is under way to a range: how many writes, and to which segment of it.
type way struct {
	writes int
	to     storage.SegmentID
	slice  storage.Slice // of the range
}

// answer is what a primary says of a write.
type answer struct {
	w     *write
	at    storage.Time
	known bool
	err   error
}

// found is what became of looking for the next segment of a range. None and no error: it is time to look at its record again.
type found struct {
	of   storage.RangeID
	head *metadata.Segment
	err  error
}

func newCall(s *Service, t *metadata.Topic, writes []*write, strict bool) *call {
	return &call{
		s: s, topic: t.UID, name: t.Name, strict: strict, writes: writes, open: len(writes),
		news: make(chan struct{}, 1), ways: map[storage.RangeID]way{},
	}
}

// run gives every write an outcome, at the latest when ctx ends.
func (c *call) run(ctx context.Context) {
	for round := c.writes; len(round) > 0; round = c.nextRound(ctx) {
		for _, w := range round { // in order
			c.send(ctx, w)
		}
	}
	c.seekers.Wait() // they end with ctx, and say what the range waits for
	c.hear()
	for _, w := range c.again {
		c.refuse(w, blocked(late(w.err)))
	}
	for _, whole := range c.writes {
		for _, w := range whole.pieces() {
			if w.state < written {
				c.end(w, unknown, fmt.Errorf("no answer from a quorum within the deadline: %w", storage.ErrOutcomeUnknown))
			}
		}
	}
}

// nextRound waits for writes that are to be sent again, and returns them in the request's order. None: all have an outcome, or ctx is over.
func (c *call) nextRound(ctx context.Context) []*write {
	for c.open > 0 && ctx.Err() == nil {
		if round := c.ready(); len(round) > 0 {
			return round
		}
		c.await(ctx)
	}
	return nil
}

// ready takes out what is to be sent again and need not wait, in the request's order.
func (c *call) ready() (round []*write) {
	if !c.moved {
		return nil
	}
	all := c.again
	slices.SortStableFunc(all, func(a, b *write) int { return a.index - b.index })
	c.again, c.moved = nil, false
	for _, w := range all {
		if w.seeks || c.behind(w) {
			c.again = append(c.again, w)
		} else {
			round = append(round, w)
		}
	}
	return round
}

// tell leaves the answer of a primary for the request's goroutine. It may be called from any goroutine, also after the request has ended.
func (c *call) tell(a answer) {
	c.mu.Lock()
	c.answers = append(c.answers, a)
	c.mu.Unlock()
	c.wake()
}

func (c *call) wake() {
	select {
	case c.news <- struct{}{}:
	default:
	}
}

// await waits for an answer and takes it in. False: ctx was over first.
func (c *call) await(ctx context.Context) bool {
	select {
	case <-c.news:
		c.hear()
		return true
	case <-ctx.Done():
		return false
	}
}

// hear takes in the answers that have come.
func (c *call) hear() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, a := range c.answers {
		r := a.w.to.ID.Range
		left := c.ways[r]
		left.writes--
		c.ways[r] = left
		switch {
		case a.err == nil:
			a.w.at, a.w.known = a.at, a.known
			c.end(a.w, written, nil)
		case c.handleFailure(a.w, a.err, stageCommit):
			a.w.data = bytes.Clone(a.w.data) // the next primary stamps it, and this one may still be sending it to its followers
			c.sendAgain(a.w)
		}
	}
	c.answers = c.answers[:0]
	for _, f := range c.found {
		c.goOn(f)
	}
	c.found = c.found[:0]
}

// goOn lets the writes go on that wait for a range's next segment, or refuses them.
func (c *call) goOn(f found) {
	delete(c.seeking, f.of)
	c.moved = true
	c.again = slices.DeleteFunc(c.again, func(w *write) bool {
		if !w.seeks || w.of != f.of {
			return false
		}
		w.seeks, w.next = false, f.head
		return f.err != nil && !c.handleFailure(w, f.err, stageLookup)
	})
}

// sent notes that a primary has a write.
func (c *call) sent(w *write, r *metadata.Range) {
	w.state = underWay
	c.ways[r.ID] = way{c.ways[r.ID].writes + 1, w.to.ID, r.Slice}
}

// later has a write sent in another round.
func (c *call) later(w *write) {
	c.again, c.moved = append(c.again, w), true
}

// sendAgain has a write sent again in the next round. The segment that it was given to is not tried again before it is known to be served.
func (c *call) sendAgain(w *write) {
	w.state = returned
	c.later(w)
}

// halve has the halves of a write sent, each by itself: its range knows a part of it.
func (c *call) halve(w *write) {
	low, high := producers.Halves(&w.header)
	parts, err := cut(w, []storage.Slice{low, high})
	if err != nil {
		c.refuse(w, err)
		return
	}
	c.replace(w, parts)
	for _, p := range parts {
		p.to, p.of = w.to, w.of
		c.later(p)
	}
}

// refuse ends a write of which nothing was appended.
func (c *call) refuse(w *write, err error) { c.end(w, refused, err) }

// end gives a write its outcome.
func (c *call) end(w *write, s state, err error) {
	w.state, w.err = s, err
	c.open--
	c.topicDeleted = c.topicDeleted || errors.Is(err, storage.ErrTopicNotFound)
}

// replace puts parts in the place of a write, each with an outcome of its own. A part that is cut again gives its place to its own parts.
func (c *call) replace(w *write, parts []*write) {
	whole := w
	if w.whole != nil {
		whole = w.whole
		whole.parts = slices.DeleteFunc(whole.parts, func(p *write) bool { return p == w })
	}
	for _, p := range parts {
		p.whole = whole
	}
	whole.parts = append(whole.parts, parts...)
	c.open += len(parts) - 1
}

// overtakes reports whether a write that is given to a segment now could get before one that is under way to its range, or to one that the range has followed. What
// goes to the same segment on this broker keeps its order by itself. What goes to another broker, or to another segment, does not.
func (c *call) overtakes(r *metadata.Range, to *metadata.Segment) bool {
	for id, first := range c.ways {
		switch {
		case first.writes == 0:
		case id != r.ID && first.slice.Meets(r.Slice), id == r.ID && (first.to != to.ID || to.Primary() != c.s.deps.Self):
			return true
		}
	}
	return false
}

// behind reports whether an earlier write that may have a key of this one is to be sent again: then this one is, behind it.
func (c *call) behind(w *write) bool {
	return slices.ContainsFunc(c.again, func(other *write) bool {
		meet := other.header.Lowest <= w.header.Highest && w.header.Lowest <= other.header.Highest
		return other.index < w.index && (meet || other.of == w.of)
	})
}

// pieces are the writes that have an outcome of their own: the parts, or the write itself.
func (w *write) pieces() []*write {
	if w.parts == nil {
		return []*write{w}
	}
	return w.parts
}

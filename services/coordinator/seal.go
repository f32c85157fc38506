package coordinator

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/replication"
)

const (
	// sealRetryDelay is how long a blocked pass waits before it begins again.
	sealRetryDelay = 500 * time.Millisecond
	// firstWarningRound is after how many of these waits a blocked range is told, and warningRounds after how many it is told again.
	firstWarningRound = 10
	warningRounds     = 120
	// How long each kind of order may take before the broker counts as one that does not answer.
	pingTimeout  = time.Second
	drainTimeout = 1500 * time.Millisecond
	fenceTimeout = 10 * time.Second // a restarted replica reads its file before its first vote
	// stragglerWait is how long a pass waits for votes that it can do without.
	stragglerWait = time.Second
	extendTimeout = time.Minute
	// quorumWait is how long a pass waits for a quorum of the set to answer before it goes on with fewer: as long as a broker takes to start again. Nobody can
	// write meanwhile. What was acknowledged is safe either way; what was not is then on fewer disks until the others are back.
	quorumWait = 5 * time.Second
)

var sealReasons = map[replication.Reason]metadata.SealReason{
	replication.ReasonSize:            metadata.SealSize,
	replication.ReasonAge:             metadata.SealAge,
	replication.ReasonRestart:         metadata.SealPrimaryRestarted,
	replication.ReasonPrimaryGone:     metadata.SealPrimaryGone,
	replication.ReasonNoQuorum:        metadata.SealNoQuorum,
	replication.ReasonUnderReplicated: metadata.SealUnderReplicated,
	replication.ReasonDrain:           metadata.SealDrain,
	replication.ReasonFenced:          metadata.SealFenced,
	replication.ReasonFailed:          metadata.SealFailedCopy,
	replication.ReasonUnconfirmed:     metadata.SealNotConfirmed,
	replication.ReasonDelete:          metadata.SealTopicDeleted,
	replication.ReasonOperator:        metadata.SealOperator,
	replication.ReasonFlush:           metadata.SealFlush,
	replication.ReasonSplit:           metadata.SealSplit,
	replication.ReasonMerge:           metadata.SealMerge,
}

// sealSegment runs the pass over one segment until it is closed in the record, by this pass or a racer's, or ctx ends. One at a time per segment.
func (c *Coordinator) sealSegment(ctx context.Context, id storage.SegmentID, why replication.Reason) error {
	_, err, _ := c.once.Do("pass "+id.String(), func() (any, error) {
		return nil, c.runSealProtocol(ctx, id, why, nil, nil)
	})
	return err
}

// sealRun is one pass being carried out.
type sealRun struct {
	c       *Coordinator
	topic   *metadata.Topic
	seg     *metadata.Segment
	why     replication.Reason
	gone    []storage.BrokerID
	hook    sealHook // nil: the seal is recorded by itself
	machine *replication.Sealer
	votes   map[storage.BrokerID]rangelog.Vote
	events  chan func() []replication.Order // what came of orders; each is run by the one goroutine that owns the machine
	pending int
	waits   int  // for a blocked range
	hasSlot bool // it has a place at the desk
}

// runSealProtocol is one pass. Of gone, an operator has said that their brokers are gone for good. hold, if not nil, is asked to record the seal together with more.
func (c *Coordinator) runSealProtocol(ctx context.Context, id storage.SegmentID, why replication.Reason, gone []storage.BrokerID, hook sealHook) error {
	t, err := c.deps.ControlPlane.CachedActiveTopic(id.Range.Topic)
	if err != nil {
		return fmt.Errorf("topic %s: %w", id.Range.Topic, err)
	}
	seg := t.Segment(id)
	if seg == nil || seg.State != metadata.SegmentOpen {
		return nil // somebody was first
	}
	if len(gone) == 0 {
		if gone = c.listLostReplicas(seg); len(gone) > 0 {
			why = replication.ReasonOperator
			c.log.WarnContext(ctx, "a segment is closed at what is left of it: the disks of its other replicas were given up", "topic", t.Name, "segment", id.String(), "brokers", fmt.Sprint(gone))
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // what is still under way when the pass is over answers nobody
	defer c.sealQueue.ClearPriority(id.Range)
	p := &sealRun{
		c: c, topic: t, seg: seg, why: why, gone: gone, hook: hook, machine: replication.NewSealer(seg.Replicas, int(seg.Quorum), why), votes: map[storage.BrokerID]rangelog.Vote{},
		events: make(chan func() []replication.Order, 4*len(seg.Replicas)),
	}
	defer c.setBlocked(id.Range, "")
	defer p.releaseSlot()
	if err := p.acquireSlot(ctx); err != nil {
		return err
	}
	if c.isSealed(id) { // while it waited
		return nil
	}
	p.machine.WaitForMore()
	if len(gone) > 0 {
		p.machine.DeclareLost(gone, seg.Base)
	}
	orders := p.machine.Begin()
	for {
		if slices.ContainsFunc(orders, func(o replication.Order) bool { return o.Kind == replication.OrderFence }) {
			p.scheduleEvent(ctx, p.chooseTimeout(stragglerWait, seg.Replicas...), p.machine.Overdue)
		}
		for _, o := range orders {
			done, err := p.executeOrder(ctx, o)
			if done || err != nil {
				return err
			}
		}
		if p.pending == 0 {
			return fmt.Errorf("pass over %s ended without an order: %w", seg.ID, storage.ErrUnavailable)
		}
		select {
		case event := <-p.events:
			p.pending--
			if err := p.acquireSlot(ctx); err != nil {
				return err
			}
			orders = event()
		case <-ctx.Done():
			return p.wrapCanceled(ctx)
		}
	}
}

// chooseTimeout shortens a wait for brokers of which one is degraded, provided
// that the others can seal the segment. Every range would pay it in turn.
func (p *sealRun) chooseTimeout(usual time.Duration, waitsFor ...storage.BrokerID) time.Duration {
	brokers := p.c.brokersByID()
	_, writable := placement.CountAvailable(p.seg.Replicas, brokers)
	needed := max(int(p.seg.Quorum), p.seg.N()-int(p.seg.Quorum)+1)
	if writable >= needed && slices.ContainsFunc(waitsFor, func(b storage.BrokerID) bool { return brokers[b].Degraded }) {
		return usual / 10
	}
	return usual
}

// acquireSlot takes a place at the desk, unless the pass has one.
func (p *sealRun) acquireSlot(ctx context.Context) error {
	if p.hasSlot {
		return nil
	}
	if err := p.c.sealQueue.Acquire(ctx, p.seg.ID.Range, p.waits > 0); err != nil {
		return p.wrapCanceled(ctx)
	}
	p.hasSlot = true
	return nil
}

// releaseSlot leaves the place to another pass.
func (p *sealRun) releaseSlot() {
	if p.hasSlot {
		p.hasSlot = false
		p.c.sealQueue.Release()
	}
}

// listLostReplicas are the replicas of a segment whose disks an operator has given up with the recovery of the cluster, if the others are too few to close it without
// a word about them.
func (c *Coordinator) listLostReplicas(seg *metadata.Segment) (gone []storage.BrokerID) {
	st := c.deps.ControlPlane.CachedState()
	for _, b := range seg.Replicas {
		if st.WasGivenUp(b) {
			gone = append(gone, b)
		}
	}
	if seg.N()-len(gone) >= seg.N()-int(seg.Quorum)+1 {
		return nil
	}
	return gone
}

// isSealed reports whether a segment is not open in the record any more. A topic that is being deleted has open ones, too.
func (c *Coordinator) isSealed(id storage.SegmentID) bool {
	t, ok := c.deps.ControlPlane.CachedTopicByUID(id.Range.Topic)
	if !ok {
		return true
	}
	seg := t.Segment(id)
	return seg == nil || seg.State != metadata.SegmentOpen
}

func (p *sealRun) wrapCanceled(ctx context.Context) error {
	return fmt.Errorf("pass over %s: %w: %w", p.seg.ID, storage.ErrUnavailable, ctx.Err())
}

// executeOrder does what the machine orders; what came of it arrives as an event.
func (p *sealRun) executeOrder(ctx context.Context, o replication.Order) (done bool, err error) {
	switch o.Kind {
	case replication.OrderStop:
		return true, nil
	case replication.OrderSeal:
		return true, p.proposeSeal(ctx, o.Outcome)
	case replication.OrderWait:
		if p.c.isSealed(p.seg.ID) { // a racer's pass was first: replicas that it sealed or dropped never vote again
			return true, nil
		}
		p.c.setBlocked(p.seg.ID.Range, o.Blocked)
		level := slog.LevelDebug // mostly it is over with the next round
		if p.waits++; p.waits%warningRounds == firstWarningRound {
			level = slog.LevelWarn
		}
		p.c.log.Log(ctx, level, "range is blocked", "topic", p.topic.Name, "segment", p.seg.ID.String(), "by", o.Blocked)
		p.releaseSlot()
		_ = pause.For(ctx, sealRetryDelay)
		if ctx.Err() != nil {
			return true, fmt.Errorf("range %s is blocked: %s: %w", p.seg.ID.Range, o.Blocked, storage.ErrUnavailable)
		}
		p.postEvent(p.machine.Retry)
		return false, nil
	}
	if o.Kind == replication.OrderMore {
		p.releaseSlot()
	}
	p.pending++
	if !p.c.spawn(func(context.Context) {
		event := p.machine.More
		if o.Kind == replication.OrderMore {
			p.awaitQuorum(ctx)
		} else {
			event = p.callReplica(ctx, o)
		}
		select {
		case p.events <- event:
		case <-ctx.Done():
		}
	}) {
		return true, storage.ErrClosed
	}
	return false, nil
}

// awaitQuorum returns when as many of the set answer as an acknowledgement needs, or after a while.
func (p *sealRun) awaitQuorum(ctx context.Context) {
	p.c.setBlocked(p.seg.ID.Range, fmt.Sprintf("fewer than %d of its replicas answer: waiting up to %v for more", p.seg.Quorum, quorumWait))
	ctx, cancel := context.WithTimeout(ctx, quorumWait)
	defer cancel()
	for ctx.Err() == nil && !p.c.isSealed(p.seg.ID) {
		_ = pause.For(ctx, sealRetryDelay)
		there := 0
		for _, b := range p.seg.Replicas {
			if w, err := p.c.replicaClient(b); err == nil {
				call, cancel := context.WithTimeout(ctx, pingTimeout)
				if _, err := w.Ask(call, p.seg.ID); err == nil {
					there++
				}
				cancel()
			}
		}
		if there >= int(p.seg.Quorum) {
			return
		}
	}
}

// scheduleEvent has an event come after a while.
func (p *sealRun) scheduleEvent(ctx context.Context, d time.Duration, event func() []replication.Order) {
	p.pending++
	p.c.spawn(func(context.Context) {
		_ = pause.For(ctx, d)
		select {
		case p.events <- event:
		case <-ctx.Done():
		}
	})
}

func (p *sealRun) postEvent(f func() []replication.Order) {
	p.pending++
	p.events <- f
}

// callReplica tells one broker what is wanted of it.
func (p *sealRun) callReplica(ctx context.Context, o replication.Order) func() []replication.Order {
	m, id, b := p.machine, p.seg.ID, o.Broker
	unreachable := func() []replication.Order {
		p.c.avoidBrokers(id.Range, b)
		return m.Unreachable(b)
	}
	w, err := p.c.replicaClient(b)
	switch o.Kind {
	case replication.OrderAsk:
		if err != nil {
			return unreachable
		}
		ctx, cancel := context.WithTimeout(ctx, p.chooseTimeout(pingTimeout, b))
		defer cancel()
		serving, err := w.Ask(ctx, id)
		if err != nil {
			return unreachable
		}
		return func() []replication.Order { return m.Answered(b, serving) }
	case replication.OrderDrain:
		ctx, cancel := context.WithTimeout(ctx, p.chooseTimeout(drainTimeout, b))
		defer cancel()
		if err == nil {
			err = w.Drain(ctx, id)
		}
		if err != nil {
			p.c.log.DebugContext(ctx, "primary did not drain", "segment", id.String(), "error", err)
		}
		return func() []replication.Order { return m.Drained(b) }
	case replication.OrderFence:
		return p.fenceReplica(ctx, w, b, err)
	}
	if err != nil {
		return func() []replication.Order { return m.NotExtended(b, o.Holder, false) }
	}
	ctx, cancel := context.WithTimeout(ctx, extendTimeout)
	defer cancel()
	end, digest, err := w.Extend(ctx, id, o.Holder, o.Outcome.End)
	if err != nil {
		p.c.log.WarnContext(ctx, "replica could not be extended", "segment", id.String(), "broker", b.String(), "holder", o.Holder.String(), "error", err)
		return func() []replication.Order { return m.NotExtended(b, o.Holder, errors.Is(err, rpc.ErrHolderFailed)) }
	}
	return func() []replication.Order { return m.Extended(b, end, digest) }
}

func (p *sealRun) fenceReplica(ctx context.Context, w Replicas, b storage.BrokerID, err error) func() []replication.Order {
	m := p.machine
	var v rangelog.Vote
	if err == nil {
		ctx, cancel := context.WithTimeout(ctx, fenceTimeout)
		defer cancel()
		v, err = w.Fence(ctx, p.seg.ID, p.seg.Header())
	}
	switch {
	case err == nil:
		return func() []replication.Order {
			p.votes[b] = v
			return m.Voted(b, replication.Vote{End: v.End, Bytes: v.Pos, Digest: v.Digest})
		}
	case errors.Is(err, storage.ErrDamaged), errors.Is(err, storage.ErrStorageFailed):
		p.c.avoidBrokers(p.seg.ID.Range, b)
		return func() []replication.Order { return m.NoVote(b, err) }
	}
	p.c.log.DebugContext(ctx, "replica gives no vote", "segment", p.seg.ID.String(), "broker", b.String(), "error", err)
	return func() []replication.Order {
		if errors.Is(err, storage.ErrUnavailable) {
			p.c.avoidBrokers(p.seg.ID.Range, b)
		}
		return m.NoVote(b, err)
	}
}

// proposeSeal proposes the seal. If another pass was first, its values stand and this one has nothing left to do. The next segment is opened by the
// same command where brokers for it are there.
func (p *sealRun) proposeSeal(ctx context.Context, out replication.Outcome) error {
	c := p.c
	nonce, err := c.deps.ControlPlane.NewNonce()
	if err != nil {
		return err
	}
	r := p.topic.Range(p.seg.ID.Range)
	at := c.chooseCreateTime(p.topic, r, max(p.votes[out.Holder].LastAppend, p.seg.CreateTime))
	cmd := metadata.SealSegment{
		TopicName: p.topic.Name, Topic: p.topic.UID, Segment: p.seg.ID, Nonce: nonce,
		End: out.End, DataBytes: uint64(out.Bytes), Digest: out.Digest, Votes: out.Holders, Time: at, Reason: sealReasons[p.why],
		Gone: p.gone,
	}
	if p.hook != nil && len(p.gone) == 0 {
		p.releaseSlot()
		if p.hook(ctx, &cmd) {
			p.machine.Finish()
			return nil
		}
	}
	if p.shouldOpenNext(out) && r.State == metadata.RangeActive {
		if cmd.Next, err = c.buildOpenCommand(p.topic, r, out.End, at); err != nil {
			c.log.WarnContext(ctx, "the next segment cannot be placed yet", "topic", p.topic.Name, "range", r.ID.String(), "error", err)
		}
	}
	sealed, err := c.deps.ControlPlane.SealSegment(ctx, cmd)
	if err != nil && !errors.Is(err, storage.ErrConflict) {
		return fmt.Errorf("record seal of %s: %w", p.seg.ID, err)
	}
	p.machine.Finish()
	p.logSealed(ctx, sealed.Segment)
	if sealed.Next != nil {
		if why, err := c.openReplicas(ctx, sealed.Next); err != nil {
			c.log.InfoContext(ctx, "the next segment is not served yet", "segment", sealed.Next.ID.String(), "reason", string(why), "error", err)
		}
	}
	return nil
}

// shouldOpenNext reports whether the next segment is opened at once: not after a restart of everything, or where nothing was ever written, for then the
// first produce opens it.
func (p *sealRun) shouldOpenNext(out replication.Outcome) bool {
	switch p.why {
	case replication.ReasonDelete, replication.ReasonRestart, replication.ReasonUnconfirmed, replication.ReasonOperator:
		return false
	}
	return out.End > storage.EndBefore(p.seg.Base)
}

func (p *sealRun) logSealed(ctx context.Context, seg *metadata.Segment) {
	if seg == nil {
		return
	}
	level := slog.LevelInfo
	if p.why == replication.ReasonRestart { // every open segment of the boot before: told in sum by the recovery
		level = slog.LevelDebug
	}
	p.c.log.Log(ctx, level, "segment closed", "topic", p.topic.Name, "segment", p.seg.ID.String(), "reason", string(p.why),
		"state", seg.State.String(), "end", uint64(seg.End))
}

// SealWithout seals an open segment without the replicas on brokers that an operator has declared lost. Records that only those replicas held are lost.
func (c *Coordinator) SealWithout(ctx context.Context, id storage.SegmentID, lost []storage.BrokerID) error {
	return c.runSealProtocol(ctx, id, replication.ReasonOperator, lost, nil)
}

package coordinator

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/coordinator/sealqueue"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/replication"
)

const (
	// sealRetryDelay is the delay before a blocked seal is retried.
	sealRetryDelay = 500 * time.Millisecond
	// A blocked range is logged after firstWarningRound retries, and then every warningRounds.
	firstWarningRound = 10
	warningRounds     = 120
	// Timeouts after which a broker counts as unreachable.
	pingTimeout  = time.Second
	drainTimeout = 1500 * time.Millisecond
	fenceTimeout = 10 * time.Second // a restarted replica verifies its file first
	// stragglerWait is how long a seal waits for fence responses that it does not need.
	stragglerWait = time.Second
	extendTimeout = time.Minute
	// quorumWait is how long a seal waits for a write quorum before it continues with fewer
	// replicas: about one broker restart. Writes are blocked meanwhile. Acknowledged records are
	// safe either way; unacknowledged ones stay under-replicated until the other brokers return.
	quorumWait = 5 * time.Second
	// maxExtends limits the concurrent copies between replicas, which take memory and bandwidth.
	maxExtends = 16
	// maxRestartSeals limits the seals for which a restarted broker first verifies its file. More
	// would wait for its disk, where a range with a waiting client has no priority.
	maxRestartSeals = 16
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
	replication.ReasonBalance:         metadata.SealBalance,
}

// sealSegment runs the seal protocol until the metadata shows the segment as sealed, by any
// coordinator, or ctx is done. Concurrent calls share one run.
func (c *Coordinator) sealSegment(ctx context.Context, id storage.SegmentID, why replication.Reason) error {
	return c.sealSegmentIf(ctx, id, why, nil)
}

// sealSegmentIf is sealSegment with sealOptions.needed.
func (c *Coordinator) sealSegmentIf(
	ctx context.Context, id storage.SegmentID, why replication.Reason, needed func() bool,
) error {
	for {
		_, err, _ := c.once.Do("pass "+id.String(), func() (any, error) {
			return nil, c.runSealProtocol(ctx, id, why, sealOptions{needed: needed})
		})
		if !errors.Is(err, errNotNeeded) {
			return err
		}
		if needed != nil { // otherwise it has shared the run of a caller with a condition
			return nil
		}
	}
}

var errNotNeeded = errors.New("the seal is no longer needed")

// sealRun is one execution of the seal protocol.
type sealRun struct {
	c           *Coordinator
	topic       *metadata.Topic
	seg         *metadata.Segment
	why         replication.Reason
	lostBrokers []storage.BrokerID
	hook        sealHook // optional
	machine     *replication.Sealer
	responses   map[storage.BrokerID]rangelog.FenceResponse
	events      chan func() []replication.Action // results of orders, run by the goroutine that owns machine
	pending     int
	waits       int  // retries while blocked
	hasSlot     bool // in the seal queue
}

// sealOptions are the optional inputs of a seal.
type sealOptions struct {
	lostBrokers []storage.BrokerID // the brokers that an operator has declared lost
	hook        sealHook
	// needed is called when the seal's turn comes. If it returns false, the segment stays open.
	needed func() bool
}

// runSealProtocol seals one segment. It stores no progress: fences are durable and idempotent, and
// a single metadata command records the end. After a crash, any coordinator can start again.
func (c *Coordinator) runSealProtocol(
	ctx context.Context, id storage.SegmentID, why replication.Reason, opts sealOptions,
) error {
	t, err := c.findSealableTopic(id.Range.Topic)
	if err != nil {
		return fmt.Errorf("topic %s: %w", id.Range.Topic, err)
	}
	// The cache may still list a sealed segment as open. That costs only a needless run, because
	// the metadata accepts one seal for each segment (INV-S4).
	seg := t.Segment(id)
	if seg == nil || seg.State != metadata.SegmentOpen {
		return nil // already sealed
	}
	lostBrokers := opts.lostBrokers
	if len(lostBrokers) == 0 {
		if lostBrokers = c.listLostReplicas(seg); len(lostBrokers) > 0 {
			why = replication.ReasonOperator
			c.log.WarnContext(ctx, "sealing a segment without the replicas that were declared lost",
				"topic", t.Name, "segment", id.String(), "brokers", fmt.Sprint(lostBrokers))
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // abort calls that are still in flight
	defer c.sealQueue.ClearPriority(id.Range)
	defer c.restartQueue.ClearPriority(id.Range)
	// The replicas and the quorum come from the segment, and not from the current policy. The
	// fences must overlap the quorums that have acknowledged its records (INV-D11).
	p := &sealRun{
		c:           c,
		topic:       t,
		seg:         seg,
		why:         why,
		lostBrokers: lostBrokers,
		hook:        opts.hook,
		machine:     replication.NewSealer(seg.Replicas, int(seg.Quorum), why),
		responses:   map[storage.BrokerID]rangelog.FenceResponse{},
		events:      make(chan func() []replication.Action, 4*len(seg.Replicas)),
	}
	defer c.setBlocked(id.Range, "")
	defer p.releaseSlot()
	if err := p.acquireSlot(ctx); err != nil {
		return err
	}
	// The wait for a slot can be long, so check again that the seal is needed.
	if c.isSealed(id) {
		return nil
	}
	if opts.needed != nil && !opts.needed() {
		return errNotNeeded
	}
	p.machine.WaitForMore()
	if len(lostBrokers) > 0 {
		p.machine.DeclareLost(lostBrokers, seg.Base)
	}
	return p.driveMachine(ctx)
}

// findSealableTopic returns an active or draining topic. Errors as metadata.View.ActiveTopic.
func (c *Coordinator) findSealableTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	if t, ok := c.deps.ControlPlane.CachedTopicByUID(uid); ok && t.IsDraining() {
		return t, nil
	}
	return c.deps.ControlPlane.CachedActiveTopic(uid)
}

// driveMachine executes the orders of the state machine, and passes their results back to it, until
// the seal ends. Calls run concurrently, but only this goroutine changes the machine.
func (p *sealRun) driveMachine(ctx context.Context) error {
	actions := p.machine.Begin()
	for {
		if slices.ContainsFunc(actions, func(o replication.Action) bool { return o.Kind == replication.ActionFence }) {
			p.scheduleOverdue(ctx)
		}
		for _, o := range actions {
			done, err := p.executeAction(ctx, o)
			if done || err != nil {
				return err
			}
		}
		if p.pending == 0 {
			return fmt.Errorf("seal of %s stalled without a next step: %w", p.seg.ID, storage.ErrUnavailable)
		}
		select {
		case event := <-p.events:
			p.pending--
			// A run releases its slot while it waits, so that a blocked seal does not delay other
			// seals.
			if err := p.acquireSlot(ctx); err != nil {
				return err
			}
			actions = event()
		case <-ctx.Done():
			return p.wrapCanceled(ctx)
		}
	}
}

// canSkipUnhealthy reports whether the seal need not wait for unhealthy replicas: the healthy ones
// are enough to seal, and with spare brokers enough to hold the end on a write quorum.
func (p *sealRun) canSkipUnhealthy(brokers map[storage.BrokerID]placement.Broker) bool {
	_, healthy := placement.CountAvailable(p.seg.Replicas, brokers)
	spare := 0
	for id, b := range brokers {
		if b.Fit() && b.Writable() && !slices.Contains(p.seg.Replicas, id) {
			spare++
		}
	}
	quorum := int(p.seg.Quorum)
	overlapsEveryQuorum := healthy >= p.seg.N()-quorum+1
	canRegainQuorum := healthy+spare >= quorum
	return overlapsEveryQuorum && canRegainQuorum
}

// afterTimeout calls expire after the usual timeout of a call to brokers, unless ctx is done. If
// one of them is or becomes degraded or offline and can be skipped, it does so at the next tenth of
// the timeout, because every range would pay the whole in turn. Stopping the timer only saves work.
func (p *sealRun) afterTimeout(
	ctx context.Context, usual time.Duration, expire func(), called ...storage.BrokerID,
) *time.Timer {
	const steps = 10
	return time.AfterFunc(usual/steps, func() { // most calls end sooner, and need no goroutine
		for step := 1; ctx.Err() == nil; step++ {
			canSkip := false
			p.c.guard(func() {
				brokers := p.c.brokersByID()
				isUnhealthy := func(b storage.BrokerID) bool { return brokers[b].Degraded || brokers[b].Absent }
				canSkip = slices.ContainsFunc(called, isUnhealthy) && p.canSkipUnhealthy(brokers)
			})
			if step == steps || canSkip {
				expire()
				return
			}
			_ = pause.For(ctx, usual/steps)
		}
	})
}

// withTimeout returns a context for a call to b that afterTimeout cancels.
func (p *sealRun) withTimeout(
	ctx context.Context, usual time.Duration, b storage.BrokerID,
) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, usual)
	timer := p.afterTimeout(ctx, usual, cancel, b)
	return ctx, func() {
		timer.Stop()
		cancel()
	}
}

func (p *sealRun) queue() *sealqueue.Queue {
	if p.why == replication.ReasonRestart {
		return p.c.restartQueue
	}
	return p.c.sealQueue
}

// prioritize moves the seal of a range ahead of those that no client is waiting for.
func (c *Coordinator) prioritize(id storage.RangeID) {
	c.sealQueue.Prioritize(id)
	c.restartQueue.Prioritize(id)
}

// acquireSlot waits for a slot in the seal queue, unless the run has one.
func (p *sealRun) acquireSlot(ctx context.Context) error {
	if p.hasSlot {
		return nil
	}
	if err := p.queue().Acquire(ctx, p.seg.ID.Range, p.waits > 0); err != nil {
		return p.wrapCanceled(ctx)
	}
	p.hasSlot = true
	return nil
}

// releaseSlot frees the run's slot, if it has one.
func (p *sealRun) releaseSlot() {
	if p.hasSlot {
		p.hasSlot = false
		p.queue().Release()
	}
}

// listLostReplicas returns the replicas on disks that a cluster recovery declared lost, if the
// others are too few to seal the segment.
func (c *Coordinator) listLostReplicas(seg *metadata.Segment) (lostBrokers []storage.BrokerID) {
	st := c.deps.ControlPlane.CachedState()
	for _, b := range seg.Replicas {
		if st.WasDeclaredLost(b) {
			lostBrokers = append(lostBrokers, b)
		}
	}
	// If the other replicas overlap every write quorum, an ordinary seal finds all acknowledged
	// records, and no loss has to be declared.
	if seg.N()-len(lostBrokers) >= seg.N()-int(seg.Quorum)+1 {
		return nil
	}
	return lostBrokers
}

// isSealed reports whether the cached metadata no longer lists a segment as open. It also considers
// topics that are being deleted.
func (c *Coordinator) isSealed(id storage.SegmentID) bool {
	t, ok := c.deps.ControlPlane.CachedTopicByUID(id.Range.Topic)
	if !ok {
		return true
	}
	seg := t.Segment(id)
	return seg == nil || seg.State != metadata.SegmentOpen
}

func (p *sealRun) wrapCanceled(ctx context.Context) error {
	return fmt.Errorf("seal %s: %w: %w", p.seg.ID, storage.ErrUnavailable, ctx.Err())
}

// executeAction executes one order of the state machine. The result arrives as an event.
func (p *sealRun) executeAction(ctx context.Context, o replication.Action) (done bool, err error) {
	switch o.Kind {
	case replication.ActionStop:
		return true, nil
	case replication.ActionSeal:
		return true, p.proposeSeal(ctx, o.Outcome)
	case replication.ActionWait:
		// If a concurrent seal has won, the replicas are sealed and refuse every fence, so this run
		// would stay blocked.
		if p.c.isSealed(p.seg.ID) {
			return true, nil
		}
		p.c.setBlocked(p.seg.ID.Range, o.Blocked)
		level := slog.LevelDebug // the next attempt usually succeeds
		if p.waits++; p.waits%warningRounds == firstWarningRound {
			level = slog.LevelWarn
		}
		p.c.log.Log(ctx, level, "range is blocked",
			"topic", p.topic.Name, "segment", p.seg.ID.String(), "by", o.Blocked)
		p.releaseSlot()
		_ = pause.For(ctx, sealRetryDelay)
		if ctx.Err() != nil {
			return true, fmt.Errorf("range %s is blocked: %s: %w", p.seg.ID.Range, o.Blocked, storage.ErrUnavailable)
		}
		p.postEvent(p.machine.Retry)
		return false, nil
	}
	if o.Kind == replication.ActionMore {
		p.releaseSlot()
	}
	p.pending++
	if !p.c.spawn(func(context.Context) {
		event := p.machine.More
		caught := panics.Catch(func() {
			if o.Kind == replication.ActionMore {
				p.awaitQuorum(ctx)
			} else {
				event = p.callReplica(ctx, o)
			}
		})
		// The seal waits for an event from this goroutine. Raising the panic in that event ends the
		// seal.
		if caught != nil {
			event = func() []replication.Action { panic(caught) }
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

// awaitQuorum waits up to quorumWait for a write quorum of replicas to respond, unless the missing
// ones are known to be unhealthy and can be skipped.
func (p *sealRun) awaitQuorum(ctx context.Context) {
	p.c.setBlocked(p.seg.ID.Range, fmt.Sprintf("fewer than %d of its replicas respond: waiting up to %v for more",
		p.seg.Quorum, quorumWait))
	ctx, cancel := context.WithTimeout(ctx, quorumWait)
	defer cancel()
	for ctx.Err() == nil && !p.c.isSealed(p.seg.ID) {
		brokers := p.c.brokersByID()
		_, healthy := placement.CountAvailable(p.seg.Replicas, brokers)
		if healthy < int(p.seg.Quorum) && p.canSkipUnhealthy(brokers) {
			return
		}
		_ = pause.For(ctx, sealRetryDelay)
		responding := 0
		for _, b := range p.seg.Replicas {
			if w, err := p.c.replicaClient(b); err == nil {
				call, cancel := context.WithTimeout(ctx, pingTimeout)
				if w.Ping(call, p.seg.ID) == nil {
					responding++
				}
				cancel()
			}
		}
		if responding >= int(p.seg.Quorum) {
			return
		}
	}
}

// scheduleOverdue ends the grace period for fence responses after stragglerWait.
func (p *sealRun) scheduleOverdue(ctx context.Context) {
	p.pending++
	p.afterTimeout(ctx, stragglerWait, func() {
		select {
		case p.events <- p.machine.Overdue:
		case <-ctx.Done():
		}
	}, p.seg.Replicas...)
}

func (p *sealRun) postEvent(f func() []replication.Action) {
	p.pending++
	p.events <- f
}

// callReplica sends an order to one broker, and returns the event that applies its result.
func (p *sealRun) callReplica(ctx context.Context, o replication.Action) func() []replication.Action {
	m := p.machine
	id := p.seg.ID
	b := o.Broker
	unreachable := func() []replication.Action {
		p.c.avoidBrokers(id.Range, b)
		return m.Unreachable(b)
	}
	w, err := p.c.replicaClient(b)
	switch o.Kind {
	case replication.ActionProbe:
		if err != nil {
			return unreachable
		}
		ctx, cancel := p.withTimeout(ctx, pingTimeout, b)
		defer cancel()
		serving := false
		if p.why.Planned() {
			err = w.Ping(ctx, id)
		} else {
			serving, err = w.Ask(ctx, id)
		}
		if err != nil {
			return unreachable
		}
		return func() []replication.Action { return m.Probed(b, serving) }
	case replication.ActionDrain:
		ctx, cancel := p.withTimeout(ctx, drainTimeout, b)
		defer cancel()
		if err == nil {
			err = w.Drain(ctx, id)
		}
		if err != nil {
			p.c.log.DebugContext(ctx, "primary did not drain", "segment", id.String(), "error", err)
		}
		return func() []replication.Action { return m.Drained(b) }
	case replication.ActionFence:
		return p.fenceReplica(ctx, w, b, err)
	}
	if err != nil {
		return func() []replication.Action { return m.NotExtended(b, o.Holder, false) }
	}
	end, digest, err := p.extendReplica(ctx, w, o)
	if err != nil {
		p.c.log.WarnContext(ctx, "replica could not be extended",
			"segment", id.String(), "broker", b.String(), "holder", o.Holder.String(), "error", err)
		return func() []replication.Action { return m.NotExtended(b, o.Holder, errors.Is(err, rpc.ErrHolderFailed)) }
	}
	return func() []replication.Action { return m.Extended(b, end, digest) }
}

func (p *sealRun) extendReplica(
	ctx context.Context, w Replicas, o replication.Action,
) (storage.End, storage.Digest, error) {
	// A full broker stores the copy in its reserve, so the others get time to complete the quorum
	// without it. The end of the seal cancels ctx.
	brokers := p.c.brokersByID()
	_, writable := placement.CountAvailable(p.seg.Replicas, brokers)
	if brokers[o.Broker].Full && writable >= int(p.seg.Quorum) {
		if err := pause.For(ctx, stragglerWait); err != nil {
			return 0, 0, err
		}
	}
	select {
	case p.c.extends <- struct{}{}:
		defer func() { <-p.c.extends }()
	case <-ctx.Done():
		return 0, 0, ctx.Err()
	}
	ctx, cancel := p.withTimeout(ctx, extendTimeout, o.Broker) // a hung broker must not hold all slots
	defer cancel()
	return w.Extend(ctx, p.seg.ID, o.Holder, o.Outcome.End)
}

func (p *sealRun) fenceReplica(
	ctx context.Context, w Replicas, b storage.BrokerID, err error,
) func() []replication.Action {
	m := p.machine
	var v rangelog.FenceResponse
	if err == nil {
		ctx, cancel := p.withTimeout(ctx, fenceTimeout, b)
		defer cancel()
		v, err = w.Fence(ctx, p.seg.ID, p.seg.Header())
	}
	// A replica that is already sealed matters only in a sealing range, where a cluster recovery
	// can have lost that seal. In any other range the metadata has the seal, and the cache is about
	// to show it.
	if errors.Is(err, storage.ErrSealed) && p.topic.Range(p.seg.ID.Range).State == metadata.RangeSealing {
		return p.readSealedReplica(ctx, w, b)
	}
	switch {
	case err == nil:
		return func() []replication.Action {
			p.responses[b] = v
			return m.Fenced(b, replication.FenceResponse{End: v.End, Bytes: v.Pos, Digest: v.Digest})
		}
	case errors.Is(err, storage.ErrDamaged), errors.Is(err, storage.ErrStorageFailed):
		// This replica may have lost acknowledged records, so its end must not count (INV-S17).
		p.c.avoidBrokers(p.seg.ID.Range, b)
		return func() []replication.Action { return m.NotFenced(b, err) }
	}
	p.c.log.DebugContext(ctx, "failed to fence the replica",
		"segment", p.seg.ID.String(), "broker", b.String(), "error", err)
	return func() []replication.Action {
		if errors.Is(err, storage.ErrUnavailable) {
			p.c.avoidBrokers(p.seg.ID.Range, b)
		}
		return m.NotFenced(b, err)
	}
}

// readSealedReplica gets the fence response of a replica that was sealed before a cluster recovery
// rolled the metadata back. Such a replica refuses the fence, but never changes either.
func (p *sealRun) readSealedReplica(ctx context.Context, w Replicas, b storage.BrokerID) func() []replication.Action {
	ctx, cancel := context.WithTimeout(ctx, extendTimeout)
	defer cancel()
	var prefix wire.Prefix
	end, err := w.SealedAt(ctx, p.seg.ID)
	if err == nil {
		prefix, err = w.Prefix(ctx, p.seg.ID, end)
	}
	if err == nil && (!end.Holds(p.seg.Base) || prefix.End != end) {
		err = fmt.Errorf("its sealed replica does not verify: %w", storage.ErrDamaged)
	}
	if err != nil {
		return func() []replication.Action { return p.machine.NotFenced(b, err) }
	}
	return func() []replication.Action {
		return p.machine.Fenced(b, replication.FenceResponse{
			End: end, Bytes: prefix.Bytes, Digest: prefix.Digest, Sealed: true,
		})
	}
}

// proposeSeal commits the seal to the metadata. If a concurrent seal won, its values apply. The
// same command opens the next segment if it can be placed.
func (p *sealRun) proposeSeal(ctx context.Context, out replication.Outcome) error {
	c := p.c
	// The nonce lets the metadata tell a repetition of this command from a competing seal.
	nonce, err := c.deps.ControlPlane.NewNonce()
	if err != nil {
		return err
	}
	r := p.topic.Range(p.seg.ID.Range)
	at := c.chooseCreateTime(p.topic, r, max(p.responses[out.Holder].LastAppend, p.seg.CreateTime))
	cmd := metadata.SealSegment{
		TopicName:    p.topic.Name,
		Topic:        p.topic.UID,
		Segment:      p.seg.ID,
		Nonce:        nonce,
		End:          out.End,
		DataBytes:    uint64(out.Bytes),
		Digest:       out.Digest,
		Holders:      out.Holders,
		Time:         at,
		Reason:       sealReasons[p.why],
		DeclaredLost: p.lostBrokers,
	}
	switch v := p.responses[out.Holder]; {
	case v.End != out.End:
	// No fence response has counted the offsets up to this end, as when the end comes from a
	// replica that was already sealed.
	case r.Partition.Copied:
		cmd.Unused = v.Controls
	default:
		cmd.Controls = uint8(min(v.Controls, metadata.MaxControls))
	}
	// A split or merge commits this seal in its own command. If that command fails, the seal is
	// proposed below, because the replicas are fenced and the range accepts no writes until then.
	if p.hook != nil && len(p.lostBrokers) == 0 {
		p.releaseSlot()
		if p.hook(ctx, &cmd) {
			p.machine.Finish()
			return nil
		}
	}
	if p.shouldOpenNext(out) && r.State == metadata.RangeActive {
		if cmd.Next, err = c.buildOpenCommand(p.topic, r, out.End, at, p.why); err != nil {
			c.log.WarnContext(ctx, "the next segment cannot be placed yet",
				"topic", p.topic.Name, "range", r.ID.String(), "error", err)
		}
	}
	// Until this command commits, the segment is fenced but open in the metadata, and its replicas
	// keep requesting a seal. A conflict is not an error: another run has sealed the segment by the
	// same protocol, so its end also includes every acknowledged record.
	sealed, err := c.deps.ControlPlane.SealSegment(ctx, cmd)
	if err != nil && !errors.Is(err, storage.ErrConflict) {
		return fmt.Errorf("commit seal of %s: %w", p.seg.ID, err)
	}
	p.machine.Finish()
	p.logSealed(ctx, sealed.Segment)
	// The seal is committed. If the next segment cannot be opened now, the open is retried later.
	if sealed.Next != nil {
		if why, err := c.openReplicas(ctx, sealed.Next); err != nil {
			c.log.InfoContext(ctx, "the next segment is not served yet",
				"segment", sealed.Next.ID.String(), "reason", string(why), "error", err)
		}
	}
	return nil
}

// shouldOpenNext reports whether the seal also opens the next segment. After a restart or an empty
// segment, that is left to the first produce request.
func (p *sealRun) shouldOpenNext(out replication.Outcome) bool {
	switch p.why {
	case replication.ReasonDelete, replication.ReasonRestart, replication.ReasonUnconfirmed, replication.ReasonOperator:
		return false
	}
	return !p.topic.IsDraining() && out.End > storage.EndBefore(p.seg.Base)
}

func (p *sealRun) logSealed(ctx context.Context, seg *metadata.Segment) {
	if seg == nil {
		return
	}
	level := slog.LevelInfo
	// A restart affects every open segment, and recovery logs a summary.
	if p.why == replication.ReasonRestart || !p.c.sealLog.admit(p.why) {
		level = slog.LevelDebug
	}
	p.c.log.Log(ctx, level, "segment sealed",
		"topic", p.topic.Name, "segment", p.seg.ID.String(), "reason", string(p.why),
		"state", seg.State.String(), "end", uint64(seg.End))
}

// SealWithout seals an open segment without the replicas on brokers that an operator has declared
// lost. Records that only those replicas held are lost.
func (c *Coordinator) SealWithout(ctx context.Context, id storage.SegmentID, declaredLost []storage.BrokerID) error {
	return c.runSealProtocol(ctx, id, replication.ReasonOperator, sealOptions{lostBrokers: declaredLost})
}

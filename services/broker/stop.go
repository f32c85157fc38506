package broker

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/broker/departure"
	"github.com/malachilog/malachi/storage"
)

const (
	// stopRoundInterval is the pause between the rounds of a broker that waits to stop.
	stopRoundInterval = 500 * time.Millisecond
	// stopRoundTimeout bounds a round.
	stopRoundTimeout = 2 * time.Second
	// resumeInterval is the pause between the attempts to settle an unfinished scale-in.
	resumeInterval = 2 * time.Second
)

// delayStop returns once ctx is done and this broker's stop would block no writes, but at most
// StopWait later. It also returns when running is done, which is how a scale-in ends.
func (b *Broker) delayStop(ctx, running context.Context) {
	b.awaitStopRequest(ctx, running)
	if running.Err() != nil || b.cfg.StopWait == 0 {
		return
	}
	leaving := &departure.Decision{Phase: departure.Leaving}
	b.departure.Store(leaving)
	defer b.departure.Store(leaving)
	machine, began := departure.Machine{Self: b.self}, time.Now()
	limit := time.After(b.cfg.StopWait)
	for {
		d := machine.Step(b.observeDeparture(running, began))
		last := b.departure.Swap(&d)
		switch {
		case running.Err() != nil, d.Stop && d.Reason == "":
			return
		case d.Stop:
			b.log.InfoContext(ctx, "stopping, because waiting cannot help", "reason", d.Reason)
			return
		case d.Reason == "": // the next round confirms that it may stop
			continue
		case d.Reason != last.Reason:
			b.log.WarnContext(ctx, "waiting to stop", "reason", d.Reason, "stop_wait", b.cfg.StopWait.String())
		}
		select {
		case <-time.After(stopRoundInterval):
			continue
		case <-limit:
			b.log.WarnContext(ctx, "stop_wait has passed; this stop can block writes", "reason", d.Reason)
		case <-b.deps.SkipStopWait:
			b.log.WarnContext(ctx, "stop_wait was skipped; this stop can block writes", "reason", d.Reason)
		case <-running.Done():
		}
		return
	}
}

// awaitStopRequest returns when ctx or running is done. Meanwhile it settles a scale-in that the
// previous start has left unfinished.
func (b *Broker) awaitStopRequest(ctx, running context.Context) {
	for {
		var retry <-chan time.Time
		if b.scaleIn != nil && b.scaleIn.Resume(running) {
			retry = time.After(resumeInterval)
		}
		select {
		case <-retry:
		case <-ctx.Done():
			return
		case <-running.Done():
			return
		}
	}
}

// observeDeparture checks for a scale-in, and otherwise asks all peers concurrently. Each round
// checks, because a pod can be scaled away while it waits to restart.
func (b *Broker) observeDeparture(ctx context.Context, began time.Time) departure.Observation {
	if b.scaleIn != nil {
		if why := b.scaleIn.Hold(ctx); why != "" {
			return departure.Observation{Elapsed: time.Since(began), Held: why}
		}
	}
	ctx, cancel := context.WithTimeout(ctx, stopRoundTimeout)
	defer cancel()
	ids := b.listPeers()
	peers := make([]departure.Peer, len(ids))
	var behind atomic.Int64
	var calls each.Group
	for i, id := range ids {
		calls.Go(func() { peers[i] = b.askStopPhase(ctx, id) })
		calls.Go(func() { behind.Add(b.askSegmentsBehind(ctx, id)) })
	}
	calls.Wait()
	survey := b.surveyor().Cached()
	return departure.Observation{
		Elapsed: time.Since(began), Ready: b.Ready() == nil, Peers: peers,
		Lagging:      behind.Load() > 0 || b.countSegmentsBehind() > 0,
		AwaitsRepair: survey.NeedsUntilRepaired(b.self),
		IsNeeded: func(offline []storage.BrokerID) bool {
			isGone := func(id storage.BrokerID) bool { return slices.Contains(offline, id) }
			return survey.Without(isGone).NeedsForNow(b.self)
		},
	}
}

func (b *Broker) askStopPhase(ctx context.Context, id storage.BrokerID) departure.Peer {
	p := departure.Peer{ID: id, Name: id.String(), Offline: b.isAbsent(id)}
	if r, _ := b.cp.CachedState().Broker(id); r.Slot() != "" {
		p.Name += " (" + r.Slot() + ")"
	}
	c, err := b.net.peers.Client(id)
	if err != nil {
		return p
	}
	res, err := intrav1connect.NewDiagnosisServiceClient(c).Examine(ctx, &intrav1.ExamineRequest{ForStop: true})
	if err != nil {
		return p
	}
	p.Responds = true
	p.Ready = res.GetNotReady() == "" && !b.isDegraded(id)
	p.Phase = departure.Phase(res.GetStopPhase())
	return p
}

// askSegmentsBehind returns a peer's countSegmentsBehind, or 0. The monitor's last probe is too
// old, because it may predate a follower's return.
func (b *Broker) askSegmentsBehind(ctx context.Context, id storage.BrokerID) int64 {
	c, err := b.net.peers.Client(id)
	if err != nil {
		return 0
	}
	res, err := intrav1connect.NewHealthServiceClient(c).Probe(ctx, &intrav1.ProbeRequest{})
	if err != nil {
		return 0
	}
	return int64(res.GetSegmentsBehind())
}

// examineForStop responds to a peer's askStopPhase.
func (b *Broker) examineForStop() *intrav1.ExamineResponse {
	out := &intrav1.ExamineResponse{NotReady: b.slot.Waits()}
	if err := b.Ready(); err != nil {
		out.NotReady = storage.Text(err)
	}
	if d := b.departure.Load(); d != nil {
		out.StopPhase = intrav1.StopPhase(d.Phase)
	}
	return out
}

// describeStopWait returns why this broker is waiting to stop, or "".
func (b *Broker) describeStopWait() string {
	if d := b.departure.Load(); d != nil && !d.Stop {
		return d.Reason
	}
	return ""
}

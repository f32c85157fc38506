package broker

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/pprof"
	"strings"
	"time"

	"connectrpc.com/grpchealth"
	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/services/transport"
	"github.com/malachilog/malachi/storage"
)

// refreshEvery is how often root is told the journal's last durable group, refreshFirst when for the first time: a copy made at the start is told from
// the original from then on.
const (
	refreshEvery = 30 * time.Second
	refreshFirst = 2 * time.Second
)

// Run serves until ctx ends, then drains: readiness off, streams ended with a reason, calls under way finished within the grace, what was
// journaled written out. It returns nil after a drain, and the failure that ended it otherwise; storage.ErrNewerFormat means exit 78, ErrStartAgain that
// the broker is to be opened again, ErrRemoved that it was decommissioned. A storage failure does not end it: reads go on.
func (b *Broker) Run(ctx context.Context) (err error) {
	defer func() { err = errors.Join(err, b.close()) }()
	// Three circles, ended from the outside in: first the calls, then what serves them, last the store.
	storeCtx, stopStore := context.WithCancel(context.WithoutCancel(ctx))
	defer stopStore()
	storeDone := make(chan error, 1)
	go func() { storeDone <- b.store.Run(storeCtx) }()

	loopsCtx, stopLoops := context.WithCancel(context.WithoutCancel(ctx))
	defer stopLoops()
	loops, loopsCtx := errgroup.WithContext(loopsCtx)
	loops.Go(func() error { return b.coord.Run(loopsCtx) })
	loops.Go(func() error { return b.repair.Run(loopsCtx) })
	loops.Go(func() error { return b.cp.Run(loopsCtx) })
	loops.Go(func() error { return b.replicas.Run(loopsCtx) })
	loops.Go(func() error { b.router.Run(loopsCtx); return nil })
	loops.Go(func() error { return b.refresh(loopsCtx) })
	loops.Go(func() error { return b.retire(loopsCtx) })
	loops.Go(func() error { b.monitorHealth(loopsCtx); return nil })
	loops.Go(func() error { b.tier.Run(loopsCtx); return nil })
	loops.Go(func() error { b.expireGroups(loopsCtx); return nil })
	loops.Go(func() error { b.groups.Run(loopsCtx); return nil })
	loops.Go(func() error { b.groups.Count(loopsCtx); return nil })
	b.setHealth(grpchealth.StatusServing)
	close(b.front.running)
	b.ready.Store(true)

	b.awaitStop(ctx, loopsCtx.Done())
	b.ready.Store(false)
	b.setHealth(grpchealth.StatusNotServing)
	grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), b.cfg.DrainGrace)
	defer cancel()
	b.handOver(grace)
	close(b.closing)
	b.drainAPI(grace)
	stopLoops()
	if err := b.front.ops.Close(); err != nil {
		b.log.WarnContext(ctx, "close ops", "error", err)
	}
	err = loops.Wait()
	if errors.Is(err, context.Canceled) {
		err = nil
	}
	stopStore()
	if serr := <-storeDone; serr != nil {
		err = errors.Join(err, serr)
	}
	select {
	case <-b.again:
		err = fmt.Errorf("%w: %w", ErrStartAgain, err)
	default:
	}
	return err
}

// awaitStop returns when the broker must stop. Until then it reports a
// half-working broker to gRPC health checks, without touching a disk.
func (b *Broker) awaitStop(ctx context.Context, loopEnded <-chan struct{}) {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for reported := grpchealth.StatusServing; ; {
		select {
		case <-tick.C:
			status := grpchealth.StatusServing
			if b.health.DiskHung() || b.health.Reason(b.self) != "" || !b.cp.Status().Ready {
				status = grpchealth.StatusNotServing
			}
			if status != reported {
				b.setHealth(status)
				reported = status
			}
			continue
		case <-ctx.Done():
		case <-b.again:
		case <-loopEnded:
		case <-b.backgroundCtx.Done():
		}
		return
	}
}

// handOver gives what this broker leads to others, while it still serves: at most half of the grace.
func (b *Broker) handOver(ctx context.Context) {
	others := false
	for _, o := range b.brokers() {
		others = others || o.ID != b.self && !o.Absent && !o.Draining
	}
	if !others {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, b.cfg.DrainGrace/2)
	defer cancel()
	b.coord.HandOver(ctx)
	if err := b.cp.HandOver(ctx); err != nil {
		b.log.InfoContext(ctx, "not every metadata group was handed over", "error", err)
	}
}

// refresh tells root how far the journal is, so that a disk which is rolled back is noticed at the next start.
func (b *Broker) refresh(ctx context.Context) error {
	setBack := false
	due := time.NewTimer(refreshFirst)
	defer due.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-due.C:
			due.Reset(refreshEvery)
		}
		b.warnSetBack(&setBack)
		if err := b.dir.KeepSpare(); err != nil {
			b.log.WarnContext(ctx, "no room is kept for a start on a full disk", "error", err)
		}
		err := b.cp.Refresh(ctx, b.store.Stats().LastGroup)
		switch {
		case errors.Is(err, storage.ErrFolderRefused):
			return b.orRemoved(ctx, err) // another process has this identity: one of the two must stop
		case err != nil && ctx.Err() == nil:
			b.log.WarnContext(ctx, "journal group not reported", "error", err)
			if err := b.replaced(ctx); err != nil {
				return err
			}
			due.Reset(refreshFirst)
		}
		if err := b.settleClock(ctx); err != nil && ctx.Err() == nil {
			b.log.WarnContext(ctx, "the times of records are not corrected yet: nothing expires", "error", err)
		}
		if err := b.noteTime(); err != nil {
			b.log.WarnContext(ctx, "time not noted in the folder", "error", err)
		}
	}
}

// opsHandler serves the operations port.
func (b *Broker) opsHandler() http.Handler {
	mux := http.NewServeMux()
	answer := func(check func() error, note func() string) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			if err := check(); err != nil {
				http.Error(w, err.Error(), http.StatusServiceUnavailable)
				return
			}
			text := "ok\n"
			if more := note(); more != "" {
				text += more + "\n"
			}
			if _, err := w.Write([]byte(text)); err != nil {
				b.log.DebugContext(r.Context(), "health answer not sent", "error", err)
			}
		}
	}
	nothing := func() string { return "" }
	mux.HandleFunc("GET /{$}", b.page)
	mux.Handle("GET /livez", answer(func() error { return nil }, nothing)) // a failed disk or a lost quorum is no reason to be killed
	mux.Handle("GET /startupz", answer(b.startedUp, nothing))
	mux.Handle("GET /readyz", answer(b.serves, b.faults))
	mux.Handle("GET /metrics", b.telemetry.Handler())
	profiles := http.NewServeMux()
	profiles.HandleFunc("/debug/pprof/", pprof.Index)
	profiles.HandleFunc("/debug/pprof/cmdline", pprof.Cmdline)
	profiles.HandleFunc("/debug/pprof/profile", pprof.Profile)
	profiles.HandleFunc("/debug/pprof/symbol", pprof.Symbol)
	profiles.HandleFunc("/debug/pprof/trace", pprof.Trace)
	mux.Handle("/debug/pprof/", b.ownMachine(profiles))
	return mux
}

// ownMachine keeps callers of other machines from what shows a broker's memory and takes its time, unless the configuration lets them.
func (b *Broker) ownMachine(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		host, _, err := net.SplitHostPort(r.RemoteAddr)
		if !b.cfg.Profiling && (err != nil || !transport.IsLoopback(host)) {
			http.Error(w, "profiles are for callers of this machine; profiling: true serves them to others", http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// serves is Ready for who sends readers here: with a full disk there is as much to read as before, and who writes is told.
func (b *Broker) serves() error {
	err := b.Ready()
	if errors.Is(err, storage.ErrDiskFull) {
		return nil
	}
	return err
}

// faults are what a person should look at though the broker serves.
func (b *Broker) faults() string {
	out := b.gossipFault()
	if err := b.Ready(); errors.Is(err, storage.ErrDiskFull) {
		out = strings.TrimPrefix(out+"\n"+err.Error(), "\n")
	}
	if st := b.cp.Status(); st.Unled > 0 {
		out = strings.TrimPrefix(fmt.Sprintf("%s\n%d of %d metadata groups have no leader that this broker can reach: their topics can't be used here, see `malachi cluster status`", out, st.Unled, len(st.Vnodes)), "\n")
	}
	return out
}

func (b *Broker) startedUp() error {
	if err := b.starting(); err != nil {
		return err
	}
	if b.cp.Status().Boot == 0 {
		return errors.New("not registered with the cluster yet")
	}
	return nil
}

// keysDiffer says why no other broker is seen by gossip.
func keysDiffer(at string) string {
	return "no other broker is seen by gossip: gossip with " + at + " can't be read, as the gossip_keys of the two sides differ, or one has none"
}

// Ready is nil while the broker serves, and else says what it waits for. With storage.ErrDiskFull it reads only, which /readyz takes as ready. Safe for concurrent use, and before Run.
func (b *Broker) Ready() error {
	if err := b.starting(); err != nil {
		return err
	}
	if b.health.DiskHung() { // before anything touches the disk
		return errors.New("a disk of this broker does not complete writes")
	}
	if reason := b.health.Reason(b.self); reason != "" {
		return errors.New("this broker is degraded: " + reason)
	}
	st := b.cp.Status()
	switch {
	case !b.ready.Load():
		return errors.New("starting or draining")
	case st.Err != nil:
		return fmt.Errorf("control plane: %w", st.Err)
	case b.gossipFault() != "" && b.presence.Blind():
		return errors.New(b.gossipFault())
	case !st.Ready:
		return errors.New("no metadata group has a leader that this broker can reach")
	case b.store.Failed() != nil:
		return errors.New("storage has failed")
	case !b.repair.Upkeep.Settled():
		return errors.New("replicas of the last start are being verified")
	case b.diskFull():
		free, _ := b.disk()
		return fmt.Errorf("%w: %d bytes are free, which is too little above the reserve: nothing new is taken here, reads go on", storage.ErrDiskFull, free)
	case b.raftFull.Load():
		return fmt.Errorf("%w: no room is left for the Raft log in %s: free some; no topic can be made, and no new segment is headed here", storage.ErrDiskFull, b.cfg.raftDir())
	}
	return nil
}

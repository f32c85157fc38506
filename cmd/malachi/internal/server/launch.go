package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

const readyPollInterval = 5 * time.Millisecond

// launch runs a broker in this process.
type launch struct {
	cfg       broker.Config
	buckets   bucketurl.Opener
	level     slog.Level
	readyFile string
	// restart returns the shell command that restarts the broker.
	restart func(*broker.Broker) string
	// greet, if not nil, is called when the broker is ready.
	greet func(*broker.Broker)
	// reloadRepairRate is broker.Deps.ReloadRepairRate.
	reloadRepairRate func() (uint64, error)
	// skipStopWait is broker.Deps.SkipStopWait. run sets it.
	skipStopWait <-chan struct{}
}

// With profile_contention, the runtime samples one of this many contended locks, and one wait for
// each interval that goroutines are blocked.
const (
	mutexProfileFraction = 10
	blockProfileInterval = time.Millisecond
)

// restartDelay is the pause before an in-process restart.
const restartDelay = time.Second

// run serves until ctx is cancelled or the broker fails. If the broker requests a restart, run
// reopens it on the same addresses.
func (l launch) run(ctx context.Context, std terminal.Streams) error {
	tuneScheduler()
	log := slog.New(slog.NewTextHandler(std.Err, &slog.HandlerOptions{
		Level: l.level, ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
			if err, ok := a.Value.Any().(error); ok {
				a.Value = slog.StringValue(storage.Text(err))
			}
			return a
		},
	}))
	readHostMemory().tuneGC(l.cfg.Memory, log)
	if l.cfg.ProfileContention {
		runtime.SetMutexProfileFraction(mutexProfileFraction)
		runtime.SetBlockProfileRate(int(blockProfileInterval))
	}
	if l.cfg.StopWait > 0 {
		caught, release := catchSecondSignal()
		defer release()
		l.skipStopWait = caught
	}
	for {
		b, err := l.runOnce(ctx, log)
		if b != nil && errors.Is(err, broker.ErrRemoved) { // exit with 0, so that a service manager does not restart it
			if l.cfg.StatefulSet != "" { // its next start clears the directories
				terminal.Say(std.Err, "broker %s was removed from the cluster and has stopped.", b.ID())
				return nil
			}
			terminal.Say(std.Err, "broker %s was decommissioned and has stopped. To rejoin, "+
				"move its data directory %s away first. If a cluster recovery declared the broker lost, "+
				"keep that directory: it may hold the last copy of some records.", b.ID(), files.Absolute(l.cfg.Data))
			return nil
		}
		if !errors.Is(err, broker.ErrRestart) || ctx.Err() != nil {
			return err
		}
		log.Warn("restarting the broker", "because", err)
		l.cfg = b.SameAddresses(l.cfg)
		if pause.For(ctx, restartDelay) != nil {
			return nil
		}
	}
}

// runOnce opens the broker and runs it until it stops.
func (l launch) runOnce(ctx context.Context, log *slog.Logger) (*broker.Broker, error) {
	// A stale ready file would describe a dead process.
	if l.readyFile != "" {
		if err := os.Remove(l.readyFile); err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, fmt.Errorf("remove old ready file: %w", err)
		}
	}
	b, err := broker.Open(ctx, l.cfg, broker.Deps{
		Logger: log, ReloadRepairRate: l.reloadRepairRate, SkipStopWait: l.skipStopWait,
		ReadReplicas: newReplicaReader(l.cfg.StatefulSet), Buckets: l.buckets,
		UnderTest: os.Getenv("TEST_MALACHI_EXIT_ON_PANIC") != "",
	})
	if err != nil {
		if ctx.Err() != nil {
			return nil, fmt.Errorf("start: %w", exit.ErrInterrupted)
		}
		if errors.Is(err, storage.ErrCorrupt) {
			return nil, fmt.Errorf("%w: %w", storage.ErrDataDirRefused, err)
		}
		return nil, err
	}
	log.Info("sized the budgets and caches", "memory", values.RoughSize(l.cfg.Memory))
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	done := make(chan error, 1)
	go func() { done <- b.Run(ctx) }()
	err = l.announceReady(ctx, b, done)
	if err != nil {
		stop()
	}
	select {
	case <-ctx.Done():
		if err := notifySystemd(context.WithoutCancel(ctx), stateStopping); err != nil {
			log.Warn("cannot notify the service manager of the shutdown", "error", err)
		}
		return b, errors.Join(err, <-done)
	case failed := <-done:
		return b, errors.Join(err, failed)
	}
}

// announceReady waits until the broker is ready, then writes the ready file and notifies systemd.
// It leaves any result in done for the caller.
func (l launch) announceReady(ctx context.Context, b *broker.Broker, done chan error) error {
	tick := time.NewTicker(readyPollInterval)
	defer tick.Stop()
	for err := b.Ready(); err != nil && !errors.Is(err, storage.ErrDiskFull); err = b.Ready() {
		// A full disk still serves reads.
		select {
		case <-ctx.Done():
			return nil
		case err := <-done:
			done <- err
			return nil
		case <-tick.C:
		}
	}
	if l.readyFile != "" {
		if err := l.writeReady(b); err != nil {
			return fmt.Errorf("write ready file: %w", err)
		}
	}
	if err := notifySystemd(ctx, stateReady); err != nil { // systemd would wait indefinitely or kill the broker
		return err
	}
	if l.greet != nil {
		l.greet(b)
	}
	return nil
}

// writeReady writes the broker's identity and addresses to the ready file.
func (l launch) writeReady(b *broker.Broker) error {
	data, err := filepath.Abs(l.cfg.Data)
	if err != nil {
		return err
	}
	api, ops := b.URLs()
	return process.WriteReady(l.readyFile, process.Node{
		ID: b.ID().String(), PID: os.Getpid(), Data: data, API: api, Ops: ops, Restart: l.restart(b),
	})
}

// parseLevel reads --log-level.
func parseLevel(s string) (l slog.Level, err error) {
	if err := l.UnmarshalText([]byte(s)); err != nil {
		return 0, exit.Usage("--log-level %q: want debug, info, warn or error", s)
	}
	return l, nil
}

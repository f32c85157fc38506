package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/storage"
)

// readyPollInterval is how often a starting broker is asked whether it serves.
const readyPollInterval = 5 * time.Millisecond

// launch is one run of a broker.
type launch struct {
	cfg       broker.Config
	level     slog.Level
	readyFile string
	// restart is the command line that starts this broker again.
	restart func(*broker.Broker) string
	// greet, if not nil, is called once the broker serves.
	greet func(*broker.Broker)
}

// restartDelay is between two runs of a broker that starts again by itself.
const restartDelay = time.Second

// run serves until ctx ends or the broker fails. One that has to start again does so here, on the addresses that it had.
func (l launch) run(ctx context.Context, std terminal.Streams) error {
	tuneGC()
	log := slog.New(slog.NewTextHandler(std.Err, &slog.HandlerOptions{Level: l.level, ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
		if err, ok := a.Value.Any().(error); ok {
			a.Value = slog.StringValue(storage.Text(err))
		}
		return a
	}}))
	for {
		b, err := l.runOnce(ctx, log)
		if b != nil && errors.Is(err, broker.ErrRemoved) { // as ordered: nothing that a restart could mend
			terminal.Say(std.Err, "broker %s was removed from its cluster, as ordered: it has ended. To let this machine join again, empty its data folder %s first.", b.ID(), files.Absolute(l.cfg.Data))
			return nil
		}
		if !errors.Is(err, broker.ErrRestart) || ctx.Err() != nil {
			return err
		}
		log.Warn("the broker starts again", "because", err)
		l.cfg = b.SameAddresses(l.cfg)
		if pause.For(ctx, restartDelay) != nil {
			return nil
		}
	}
}

// runOnce is one run.
func (l launch) runOnce(ctx context.Context, log *slog.Logger) (*broker.Broker, error) {
	// An old ready file would tell whoever waits for it about a process that is gone.
	if l.readyFile != "" {
		if err := os.Remove(l.readyFile); err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, fmt.Errorf("remove old ready file: %w", err)
		}
	}
	b, err := broker.Open(ctx, l.cfg, log)
	if err != nil {
		if ctx.Err() != nil {
			return nil, fmt.Errorf("start: %w", exit.ErrInterrupted)
		}
		if errors.Is(err, storage.ErrCorrupt) {
			return nil, fmt.Errorf("%w: %w", storage.ErrDataDirRefused, err)
		}
		return nil, err
	}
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
			log.Warn("the service manager does not know that the broker drains", "error", err)
		}
		return b, errors.Join(err, <-done)
	case failed := <-done:
		return b, errors.Join(err, failed)
	}
}

// announceReady waits until the broker serves and tells it, the service manager too. done is left to the caller.
func (l launch) announceReady(ctx context.Context, b *broker.Broker, done chan error) error {
	tick := time.NewTicker(readyPollInterval)
	defer tick.Stop()
	for err := b.Ready(); err != nil && !errors.Is(err, storage.ErrDiskFull); err = b.Ready() { // with a full disk it serves what there is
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
	if err := notifySystemd(ctx, stateReady); err != nil { // it would wait for ever, or end a broker that serves
		return err
	}
	if l.greet != nil {
		l.greet(b)
	}
	return nil
}

// writeReady tells who waits for the ready file.
func (l launch) writeReady(b *broker.Broker) error {
	data, err := filepath.Abs(l.cfg.Data)
	if err != nil {
		return err
	}
	api, ops := b.URLs()
	return process.WriteReady(l.readyFile, process.Node{ID: b.ID().String(), PID: os.Getpid(), Data: data, API: api, Ops: ops, Restart: l.restart(b)})
}

// parseLevel reads --log-level.
func parseLevel(s string) (l slog.Level, err error) {
	if err := l.UnmarshalText([]byte(s)); err != nil {
		return 0, exit.Usage("--log-level %q: want debug, info, warn or error", s)
	}
	return l, nil
}

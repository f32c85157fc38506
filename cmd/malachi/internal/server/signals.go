package server

import (
	"context"
	"os"
	"os/signal"
	"syscall"
)

// StopSignals returns the signals that stop a command.
func StopSignals() []os.Signal {
	signals := []os.Signal{os.Interrupt, syscall.SIGTERM}
	if !signal.Ignored(syscall.SIGHUP) { // respect nohup
		signals = append(signals, syscall.SIGHUP)
	}
	return signals
}

// catchSecondSignal returns a channel that the second stop signal closes, so that only the third
// terminates the process. The caller must call release.
func catchSecondSignal() (caught <-chan struct{}, release func()) {
	ctx, cancel := context.WithCancel(context.Background())
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, StopSignals()...)
	go func() {
		defer cancel()
		defer signal.Stop(signals)
		for range 2 {
			select {
			case <-signals:
			case <-ctx.Done():
			}
		}
	}()
	return ctx.Done(), cancel
}

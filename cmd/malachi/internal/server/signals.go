package server

import (
	"context"
	"os"
	"os/signal"

	"github.com/malachilog/malachi/cmd/malachi/internal/program"
)

// catchSecondSignal returns a channel that the second stop signal closes, so that only the third
// terminates the process. The caller must call release.
func catchSecondSignal() (caught <-chan struct{}, release func()) {
	ctx, cancel := context.WithCancel(context.Background())
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, program.StopSignals()...)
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

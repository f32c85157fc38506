package retry

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/malachilog/malachi/tiering/objectstore"
)

// watchdog cancels its context after an idle timeout or a total timeout. It uses no goroutine.
type watchdog struct {
	ctx         context.Context
	cancel      context.CancelCauseFunc
	idleTimeout time.Duration
	quiet       *time.Timer
	total       *time.Timer
}

// newWatchdog starts a watchdog. The caller must call stop.
func newWatchdog(ctx context.Context, silence, total time.Duration) *watchdog {
	ctx, cancel := context.WithCancelCause(ctx)
	w := &watchdog{ctx: ctx, cancel: cancel, idleTimeout: silence}
	w.quiet = time.AfterFunc(silence, func() { cancel(fmt.Errorf("%w: no progress for %v", ErrStalled, silence)) })
	w.total = time.AfterFunc(total, func() { cancel(fmt.Errorf("%w: not done after %v", ErrStalled, total)) })
	return w
}

// noteProgress resets the idle timer.
func (w *watchdog) noteProgress() { w.quiet.Reset(w.idleTimeout) }

func (w *watchdog) stop() {
	w.quiet.Stop()
	w.total.Stop()
	w.cancel(nil)
}

// withProgress wraps c to call moved after each read.
func withProgress(c objectstore.Content, moved func()) objectstore.Content {
	if c.Bytes != nil {
		c.Bytes = progressReader{c.Bytes, moved}
	}
	return c
}

type progressReader struct {
	io.ReaderAt
	moved func()
}

func (m progressReader) ReadAt(p []byte, off int64) (int, error) {
	n, err := m.ReaderAt.ReadAt(p, off)
	m.moved()
	return n, err
}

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
	ctx     context.Context
	cancel  context.CancelCauseFunc
	silence time.Duration
	quiet   *time.Timer
	total   *time.Timer
}

// watch starts a watchdog. The caller must call stop.
func watch(ctx context.Context, silence, total time.Duration) *watchdog {
	ctx, cancel := context.WithCancelCause(ctx)
	w := &watchdog{ctx: ctx, cancel: cancel, silence: silence}
	w.quiet = time.AfterFunc(silence, func() { cancel(fmt.Errorf("%w: no progress for %v", ErrStalled, silence)) })
	w.total = time.AfterFunc(total, func() { cancel(fmt.Errorf("%w: not done after %v", ErrStalled, total)) })
	return w
}

// moved resets the idle timer.
func (w *watchdog) moved() { w.quiet.Reset(w.silence) }

func (w *watchdog) stop() {
	w.quiet.Stop()
	w.total.Stop()
	w.cancel(nil)
}

// watched wraps c to call moved after each read.
func watched(c objectstore.Content, moved func()) objectstore.Content {
	if c.Bytes != nil {
		c.Bytes = movingReader{c.Bytes, moved}
	}
	return c
}

type movingReader struct {
	io.ReaderAt
	moved func()
}

func (m movingReader) ReadAt(p []byte, off int64) (int, error) {
	n, err := m.ReaderAt.ReadAt(p, off)
	m.moved()
	return n, err
}

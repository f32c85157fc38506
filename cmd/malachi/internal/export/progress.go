package export

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

const (
	// noticeInterval is the least time between two messages about a slow destination.
	noticeInterval = 30 * time.Second
	// slowStop is how long the last write may take after an interrupt before a message appears.
	slowStop = 2 * time.Second
)

// reporter tells the user what an export is waiting for. It is safe for concurrent use.
type reporter struct {
	mu         sync.Mutex
	out        io.Writer
	lastNotice time.Time
	// giveUp cancels the exporter's writes. It is set once they have outlasted an interrupt.
	giveUp atomic.Pointer[context.CancelFunc]
}

func (r *reporter) say(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if terminal.Is(r.out) {
		fmt.Fprint(r.out, terminal.ClearLine)
	}
	terminal.Say(r.out, "malachi: "+format, args...)
}

// observe is for retry.Bucket.Watch. An export sends one request at a time.
func (r *reporter) observe(_ string, err error, _ time.Duration) {
	if !errors.Is(err, objectstore.ErrThrottled) && !errors.Is(err, retry.ErrStalled) {
		return
	}
	if giveUp := r.giveUp.Load(); giveUp != nil {
		(*giveUp)()
	} else if time.Since(r.lastNotice) >= noticeInterval {
		r.lastNotice = time.Now()
		r.say("waiting for the destination: %s", doctor.Explain(err))
	}
}

// awaitRetry implements retryingStore.wait.
func (r *reporter) awaitRetry(ctx context.Context, failure error, d time.Duration) error {
	if ctx.Err() == nil {
		r.say("the destination fails: %s; retrying", doctor.Explain(failure))
	}
	return pause.For(ctx, d)
}

// watch shows an exporter's progress, and explains a slow end after an interrupt, until stop is
// called. After an interrupt, it ends the exporter's writes if the destination is not responsive.
func (r *reporter) watch(ctx context.Context, e *exporter) (stop func()) {
	running, finish := context.WithCancel(context.WithoutCancel(ctx))
	e.writing = running
	var explaining sync.WaitGroup
	explaining.Go(func() {
		select {
		case <-running.Done():
		case <-ctx.Done():
			if pause.For(running, slowStop) == nil {
				r.giveUp.Store(&finish)
				r.say("writing the buffered records; interrupt again to quit, and rerun the command to resume")
			}
		}
	})
	hide := terminal.ShowProgress(r.out, func() string { return "read " + terminal.Count(e.read.Load(), "record") })
	return func() {
		finish()
		explaining.Wait()
		hide()
	}
}

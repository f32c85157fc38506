package client

import (
	"cmp"
	"log/slog"
	"sync"
	"time"
)

const (
	// warnEvery is the shortest time between two warnings of one kind.
	warnEvery = 10 * time.Second
	// longRetry is how long a call is retried before that is logged.
	longRetry = 5 * time.Second
)

// warn logs to Config.Logger, or to the current default logger.
func (c *Client) warn(message string, args ...any) {
	cmp.Or(c.cfg.Logger, slog.Default()).Warn("malachi: "+message, args...)
}

// warning logs one kind of event at most once in warnEvery. Each line has the number of events
// since the previous one, and the attributes of the latest. It is safe for concurrent use.
type warning struct {
	client  *Client
	message string

	mu     sync.Mutex
	logged time.Time
	count  int
	args   []any
	timer  *time.Timer // set while events wait to be logged
}

// add reports n events.
func (w *warning) add(n int, args ...any) {
	w.mu.Lock()
	w.count, w.args = w.count+n, args
	wait := warnEvery - time.Since(w.logged)
	if wait > 0 && w.timer == nil {
		w.timer = time.AfterFunc(wait, w.flush)
	}
	w.mu.Unlock()
	if wait <= 0 {
		w.flush()
	}
}

// flush logs the events that are waiting, if any.
func (w *warning) flush() {
	w.mu.Lock()
	count, args := w.count, w.args
	if w.timer != nil {
		w.timer.Stop()
	}
	w.count, w.args, w.timer = 0, nil, nil
	if count > 0 {
		w.logged = time.Now()
	}
	w.mu.Unlock()
	if count > 0 {
		w.client.warn(w.message, append(args, "count", count)...)
	}
}

// warnings are a client's rate-limited warnings.
type warnings struct {
	failedRecords, retries, failedFlushes, deadLetters, expired warning

	fromBrokers sync.Map // the texts that were logged
}

func newWarnings(c *Client) *warnings {
	return &warnings{
		failedRecords: warning{client: c, message: "records without a callback have failed"},
		retries:       warning{client: c, message: "a call keeps failing, and is being retried"},
		failedFlushes: warning{client: c, message: "BeforeCommit failed, so records stay uncommitted"},
		expired:       warning{client: c, message: "skipping records that were deleted before they were read"},
		deadLetters:   warning{client: c, message: "records were sent to the dead-letter topic"},
	}
}

func (w *warnings) flush() {
	for _, kind := range []*warning{&w.failedRecords, &w.retries, &w.failedFlushes, &w.deadLetters, &w.expired} {
		kind.flush()
	}
}

// reportWarning logs the warning that a broker has given for a write, unless it is empty or known.
func (c *Client) reportWarning(text string) {
	if text == "" {
		return
	}
	if _, logged := c.warnings.fromBrokers.LoadOrStore(text, true); !logged {
		c.warn("a key can be in several partitions", "warning", text)
	}
}

package records

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"sync"
	"time"
)

// flushAfter is the longest time that a record stays in the buffer.
const flushAfter = 10 * time.Millisecond

// recordWriter writes records through a buffer, and flushes soon after the last one of a burst.
type recordWriter struct {
	mu    sync.Mutex
	w     *bufio.Writer
	timer *time.Timer
	armed bool
	err   error // the first failure
}

// chooseBufferSize keeps a group member's buffer small unless it writes to a
// file: a rebalance waits until a slow reader of the pipe has drained it.
func chooseBufferSize(w io.Writer, inGroup bool) int {
	if file, ok := w.(*os.File); ok && inGroup {
		if info, err := file.Stat(); err != nil || !info.Mode().IsRegular() {
			return 4 << 10
		}
	}
	return 256 << 10
}

func newRecordWriter(w io.Writer, bufferSize int) *recordWriter {
	r := &recordWriter{w: bufio.NewWriterSize(w, bufferSize)}
	r.timer = time.AfterFunc(time.Hour, func() { r.recordError(r.flushNow()) })
	r.timer.Stop()
	return r
}

func (w *recordWriter) recordError(err error) {
	if err != nil {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.err == nil {
			w.err = err
		}
	}
}

// writeError is a failure to write to stdout.
type writeError struct{ error }

// Unwrap returns the cause.
func (e *writeError) Unwrap() error { return e.error }

func (w *recordWriter) flushNow() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.armed = false
	if err := w.w.Flush(); err != nil {
		return &writeError{fmt.Errorf("write records: %w", err)}
	}
	return nil
}

// flush stops the timer and writes the remaining records.
func (w *recordWriter) flush() error {
	w.timer.Stop()
	return w.flushNow()
}

// write buffers a formatted record. It also returns the error of an earlier background flush.
func (w *recordWriter) write(record []byte) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.err != nil {
		return w.err
	}
	// Whole records per write, so that members which share a pipe do not mix lines.
	if len(record) > w.w.Available() {
		_ = w.w.Flush() // Write returns the same error
	}
	if _, err := w.w.Write(record); err != nil {
		return &writeError{fmt.Errorf("write records: %w", err)}
	}
	if !w.armed {
		w.armed = true
		w.timer.Reset(flushAfter)
	}
	return nil
}

package terminal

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

// RecordWriter writes records through a buffer, and flushes soon after the last one of a burst.
type RecordWriter struct {
	mu    sync.Mutex
	w     *bufio.Writer
	timer *time.Timer
	armed bool
	err   error // the first failure
}

// ChooseBufferSize keeps a group member's buffer small unless it writes to a
// file: a rebalance waits until a slow reader of the pipe has drained it.
func ChooseBufferSize(w io.Writer, inGroup bool) int {
	if file, ok := w.(*os.File); ok && inGroup {
		if info, err := file.Stat(); err != nil || !info.Mode().IsRegular() {
			return 4 << 10
		}
	}
	return 256 << 10
}

// NewRecordWriter returns a writer with a buffer of bufferSize bytes.
func NewRecordWriter(w io.Writer, bufferSize int) *RecordWriter {
	r := &RecordWriter{w: bufio.NewWriterSize(w, bufferSize)}
	r.timer = time.AfterFunc(time.Hour, func() { r.KeepError(r.FlushNow()) })
	r.timer.Stop()
	return r
}

// KeepError makes later writes fail with err, unless it is nil.
func (w *RecordWriter) KeepError(err error) {
	if err != nil {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.err == nil {
			w.err = err
		}
	}
}

// WriteError is a failure to write to stdout.
type WriteError struct{ error }

// Unwrap returns the cause.
func (e *WriteError) Unwrap() error { return e.error }

// FlushNow writes the buffered records.
func (w *RecordWriter) FlushNow() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.armed = false
	if err := w.w.Flush(); err != nil {
		return &WriteError{fmt.Errorf("write records: %w", err)}
	}
	return nil
}

// Flush stops the timer and writes the remaining records.
func (w *RecordWriter) Flush() error {
	w.timer.Stop()
	return w.FlushNow()
}

// Write buffers a formatted record. It also returns the error of an earlier background flush.
func (w *RecordWriter) Write(record []byte) error {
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
		return &WriteError{fmt.Errorf("write records: %w", err)}
	}
	if !w.armed {
		w.armed = true
		w.timer.Reset(flushAfter)
	}
	return nil
}

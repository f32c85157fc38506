package writer

import (
	"time"

	"github.com/malachilog/malachi/services/telemetry"
)

// status is what the metrics need of a table.
type status struct {
	// caughtUp is when the table last had all records of its topic, or when this process found it.
	caughtUp time.Time
	// erasingSince is the result of ledger.State.FindOldestErasure.
	erasingSince               time.Time
	hasFailed, hasUncheckedGap bool
}

// Totals sum up a Writer.
type Totals struct {
	telemetry.IcebergTotals
	// Read includes the records that are not committed yet.
	Read int64
	// HasUncheckedGap means that a table has a gap that may hide an erasure, and that nobody has
	// accepted.
	HasUncheckedGap bool
}

// Sum does not block.
func (w *Writer) Sum() (t Totals) {
	t.Read, t.Records, t.Gaps, t.ErasedKeys = w.read.Load(), w.committed.Load(), w.gaps.Load(), w.erased.Load()
	t.Misfits = w.misfits.Load()
	w.mu.Lock()
	defer w.mu.Unlock()
	t.Tables = len(w.tables)
	for _, e := range w.tables {
		t.Lag = max(t.Lag, time.Since(e.status.caughtUp))
		if !e.status.erasingSince.IsZero() {
			t.ErasureAge = max(t.ErasureAge, time.Since(e.status.erasingSince))
		}
		t.HasUncheckedGap = t.HasUncheckedGap || e.status.hasUncheckedGap
		if e.status.hasFailed {
			t.FailedTables++
		}
	}
	return t
}

// reminderInterval is the time after which a message about a lasting problem is repeated.
const reminderInterval = 10 * time.Minute

// reminder keeps a lasting problem from filling the log.
type reminder struct {
	last any
	at   time.Time
}

// isDue reports whether the problem is another one than the last, or was mentioned long ago.
func (r *reminder) isDue(problem any) bool {
	if r.last == problem && time.Since(r.at) < reminderInterval {
		return false
	}
	r.last, r.at = problem, time.Now()
	return true
}

package mirror

import (
	"time"

	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/services/telemetry"
)

// totals sum up a copier.
type totals struct {
	records, bytes, clamped uint64
	behind                  int64
	topics, stopped, failed int
	lag                     time.Duration // the highest
}

func (r *runner) sum() (t totals) {
	r.view(func() {
		t = totals{records: r.records, bytes: r.bytes, clamped: r.clamped, topics: len(r.topics)}
		for name, isFailure := range r.skipped {
			if _, exists := r.inSource[name]; isFailure && exists {
				t.failed++
			}
		}
		for p := range r.allParts() {
			report, _ := p.machine.Report() // the stored lag counts until the source is checked
			t.behind += max(report.SourceEnd-p.machine.End(), 0)
			if report.CaughtUp > 0 {
				t.lag = max(t.lag, measureLag(report.CaughtUp))
			}
			if report.Stop != copier.Running {
				t.stopped++
			}
		}
	})
	return t
}

func (r *runner) readMetrics() telemetry.CopierTotals {
	t := r.sum()
	return telemetry.CopierTotals{
		Records: t.records, Bytes: t.bytes, ClampedTimestamps: t.clamped, LagOffsets: t.behind, Lag: t.lag,
		Topics: t.topics, SkippedTopics: t.failed, StoppedPartitions: t.stopped,
	}
}

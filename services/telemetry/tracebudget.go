package telemetry

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
)

// These limit one source of spans in each second, to about 1% of a core each. One second's spans of
// all sources fit in the SDK's default queue of 2,048.
const (
	maxInspectedBytes = 8 << 20
	maxServerSpans    = 500
)

// traceBudget bounds the work that clients can cause with trace headers.
type traceBudget struct {
	omitted atomic.Int64 // refusals of admit

	mu           sync.Mutex
	second       int64
	bytes, spans int // in that second
}

// admit reports whether this second has room for a span, and for decoding size bytes. The first
// batch of a second may have any size.
func (b *traceBudget) admit(now time.Time, size int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if s := now.Unix(); s != b.second {
		b.second, b.bytes, b.spans = s, 0, 0
	}
	if b.spans >= maxServerSpans || (size > 0 && b.bytes > 0 && b.bytes+size > maxInspectedBytes) {
		b.omitted.Add(1)
		return false
	}
	b.bytes += size
	return true
}

func (b *traceBudget) countSpan() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.spans++
}

// registerOmittedTraces adds the counter of what the budgets leave out. t may be nil.
func registerOmittedTraces(m metric.Meter, t *Traces) error {
	if t == nil {
		t = &Traces{}
	}
	sources := map[string]*traceBudget{"call": &t.calls, "produce": &t.produced, "fetch": &t.fetched}
	_, err := m.Int64ObservableCounter("malachi.traces.omitted", metric.WithUnit("{item}"),
		metric.WithDescription("Calls and batches that were not traced in full, because the budget was spent."),
		metric.WithInt64Callback(func(_ context.Context, o metric.Int64Observer) error {
			for source, budget := range sources {
				o.Observe(budget.omitted.Load(), metric.WithAttributes(attribute.String("source", source)))
			}
			return nil
		}))
	return err
}

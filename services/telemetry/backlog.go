package telemetry

// This file counts the log lines and spans that a slow collector makes the broker drop. The SDK's
// queues drop them silently, so an item enters such a queue only if it has room.

import (
	"context"
	"os"
	"strconv"
	"sync/atomic"

	sdklog "go.opentelemetry.io/otel/sdk/log"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
)

// defaultQueueSize is the SDK's default.
const defaultQueueSize = 2048

// backlog counts the items that wait for an export.
type backlog struct {
	variable         string // sets size
	size             int
	waiting, dropped atomic.Int64
}

func newBacklog(variable string) *backlog {
	size, err := strconv.Atoi(os.Getenv(variable))
	if err != nil || size < 1 {
		size = defaultQueueSize
	}
	return &backlog{variable: variable, size: size}
}

// admit counts an item as waiting, or else as dropped.
func (b *backlog) admit() bool {
	if b.waiting.Add(1) <= int64(b.size) {
		return true
	}
	b.waiting.Add(-1)
	b.dropped.Add(1)
	return false
}

// send exports items that have left the queue, and then logs the drops. An outage has its own
// warning, so its drops are logged when it ends.
func (b *backlog) send(ctx context.Context, guard *exportGuard, items int, export func() error) {
	b.waiting.Add(-int64(items))
	guard.send(ctx, export)
	if guard.reached.Load() {
		b.logDrops(ctx, guard)
	}
}

// logDrops logs the drops since its last call.
func (b *backlog) logDrops(ctx context.Context, guard *exportGuard) {
	if dropped := b.dropped.Swap(0); dropped > 0 {
		guard.log.WarnContext(ctx, "the OpenTelemetry collector did not accept "+guard.signal+" in time; "+
			"some were not exported", "dropped", dropped, "what_to_do", "speed up the collector, or raise "+b.variable)
	}
}

// lineQueue is a batch processor that drops only through its backlog.
type lineQueue struct {
	sdklog.Processor
	backlog *backlog
}

// OnEmit implements sdklog.Processor.
func (q lineQueue) OnEmit(ctx context.Context, line *sdklog.Record) error {
	if !q.backlog.admit() {
		return nil
	}
	return q.Processor.OnEmit(ctx, line)
}

// spanQueue is a batch processor that drops only through its backlog.
type spanQueue struct {
	sdktrace.SpanProcessor
	backlog *backlog
}

// OnEnd implements sdktrace.SpanProcessor.
func (q spanQueue) OnEnd(span sdktrace.ReadOnlySpan) {
	if span.SpanContext().IsSampled() && q.backlog.admit() {
		q.SpanProcessor.OnEnd(span)
	}
}

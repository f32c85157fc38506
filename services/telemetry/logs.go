package telemetry

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync/atomic"

	"go.opentelemetry.io/contrib/bridges/otelslog"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlplog/otlploggrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlplog/otlploghttp"
	sdklog "go.opentelemetry.io/otel/sdk/log"
	"go.opentelemetry.io/otel/sdk/resource"
	"go.opentelemetry.io/otel/trace"

	"github.com/malachilog/malachi/storage"
)

// Log is a handler that also exports records over OTLP, once New has attached a collector. This
// lets components keep loggers that they created before telemetry was set up.
type Log struct {
	slog.Handler
	collector *atomic.Pointer[slog.Handler]
	derive    []func(slog.Handler) slog.Handler // WithAttrs and WithGroup calls to replay on the collector's handler
}

// NewLog returns a log whose lines go to h.
func NewLog(h slog.Handler) *Log {
	return &Log{Handler: h, collector: new(atomic.Pointer[slog.Handler])}
}

// Handle implements slog.Handler. It never blocks on the collector.
func (l *Log) Handle(ctx context.Context, r slog.Record) error {
	if p := l.collector.Load(); p != nil {
		to := *p
		for _, f := range l.derive {
			to = f(to)
		}
		_ = to.Handle(ctx, stringifyAttrs(r)) // it only queues the line
	}
	if span := trace.SpanContextFromContext(ctx); span.IsValid() { // OTLP has fields for these
		r = r.Clone()
		r.AddAttrs(slog.String("trace_id", span.TraceID().String()), slog.String("span_id", span.SpanID().String()))
	}
	return l.Handler.Handle(ctx, r)
}

// stringifyAttrs converts attributes that OTLP has no type for to strings.
func stringifyAttrs(r slog.Record) slog.Record {
	out := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	r.Attrs(func(a slog.Attr) bool {
		a.Value = a.Value.Resolve()
		switch k := a.Value.Kind(); k {
		case slog.KindAny, slog.KindDuration:
			text := fmt.Sprint(a.Value.Any())
			if err, ok := a.Value.Any().(error); ok {
				text = storage.Text(err)
			}
			a.Value = slog.StringValue(text)
		}
		out.AddAttrs(a)
		return true
	})
	return out
}

func (l *Log) with(f func(slog.Handler) slog.Handler) slog.Handler {
	return &Log{Handler: f(l.Handler), collector: l.collector, derive: append(slices.Clip(l.derive), f)}
}

// WithAttrs implements slog.Handler.
func (l *Log) WithAttrs(attrs []slog.Attr) slog.Handler {
	return l.with(func(h slog.Handler) slog.Handler { return h.WithAttrs(attrs) })
}

// WithGroup implements slog.Handler.
func (l *Log) WithGroup(name string) slog.Handler {
	return l.with(func(h slog.Handler) slog.Handler { return h.WithGroup(name) })
}

// logs sends lines to a collector.
type logs struct {
	sdklog.Exporter
	guard     exportGuard
	backlog   *backlog
	processor sdklog.Processor
	source    *Log
}

// newLogs returns nil unless the environment enables log export. It does not connect.
func newLogs(ctx context.Context, id *identity, outages *outages) (*logs, error) {
	protocol, err := otlpProtocol(os.Getenv, "LOGS")
	if err != nil || protocol == "" || id.cfg.Log == nil {
		return nil, err
	}
	l := &logs{guard: exportGuard{outages: outages, signal: "logs"}, source: id.cfg.Log}
	if protocol == "grpc" {
		l.Exporter, err = otlploggrpc.New(ctx)
	} else {
		l.Exporter, err = otlploghttp.New(ctx)
	}
	if err != nil {
		return nil, err
	}
	l.backlog = newBacklog("OTEL_BLRP_MAX_QUEUE_SIZE")
	l.processor = lineQueue{sdklog.NewBatchProcessor(l, sdklog.WithMaxQueueSize(l.backlog.size)), l.backlog}
	l.attach(id.current.Load())
	return l, nil
}

// attach exports all further lines with a resource. A provider owns nothing but its resource, so an
// earlier one needs no shutdown.
func (l *logs) attach(r *resource.Resource) {
	provider := sdklog.NewLoggerProvider(sdklog.WithProcessor(l.processor), sdklog.WithResource(r))
	var h slog.Handler = otelslog.NewHandler(scope, otelslog.WithLoggerProvider(provider))
	l.source.collector.Store(&h)
}

// Export implements sdklog.Exporter. It never fails.
func (l *logs) Export(ctx context.Context, lines []sdklog.Record) error {
	l.backlog.send(ctx, &l.guard, len(lines), func() error {
		return exportFitted(ctx, lines, fitLine, l.Exporter.Export)
	})
	return nil
}

func fitLine(f *fitter, line sdklog.Record) sdklog.Record {
	line = line.Clone() // the processor owns the original
	line.SetBody(f.value(line.Body()))
	attrs := make([]attribute.KeyValue, 0, line.AttributesLen())
	line.WalkAttributes(func(a attribute.KeyValue) bool {
		attrs = append(attrs, a)
		return true
	})
	line.SetAttributes(f.attributes(attrs)...)
	return line
}

// Package telemetry exports the broker's metrics to Prometheus, and its metrics, traces and logs
// over OTLP. It also exports a copier's metrics. It is the only package that imports the
// OpenTelemetry SDK. It measures per call and per batch, never per record, and exports no user
// data.
package telemetry

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/otel/attribute"
	promexporter "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/metric"
	sdk "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/exemplar"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Config identifies this process to a collector.
type Config struct {
	Version, Instance string
	// Log, if not nil, is the handler whose records can be exported.
	Log *Log
}

const scope = "github.com/malachilog/malachi"

// Telemetry holds the instruments. Safe for concurrent use.
type Telemetry struct {
	provider *sdk.MeterProvider
	registry *prometheus.Registry
	push     *push   // nil if disabled
	traces   *Traces // nil if disabled
	logs     *logs   // nil if disabled

	calls                          metric.Float64Histogram
	kafkaRequests                  metric.Float64Histogram
	quorum                         metric.Float64Histogram
	barrier                        metric.Float64Histogram
	requests                       metric.Float64Histogram
	produceBatches                 metric.Int64Counter
	produceRecords                 metric.Int64Counter
	produceBytes                   metric.Int64Counter
	conditions                     metric.Int64Counter
	schemaDecoded, schemaValidated metric.Int64Counter
	fetchPages                     metric.Int64Counter
	fetchRecords                   metric.Int64Counter
	fetchBytes                     metric.Int64Counter
	ingestRejected                 metric.Int64Counter
	ingestRefused                  metric.Int64Counter
	networkBytes                   metric.Int64Counter

	flows      flows
	rangeFlows rangeFlows
	topics     topicCollector
	disk       fillEstimator
	recent     recentCounts
	refusals   refusals
	identity   identity

	options sync.Map // the options by key or outcome, so that recording allocates nothing
}

type (
	callKey     struct{ procedure, code string }
	transferKey struct{ purpose, from, to string }
	lookupKey   struct{ outcome, lookup string }
	requestKey  struct{ operation, outcome string }
)

// New creates the instruments, and exporters if the environment names an OpenTelemetry collector.
// Export never blocks the broker, and its errors are only logged.
func New(cfg Config, log *slog.Logger) (*Telemetry, error) {
	t := &Telemetry{registry: prometheus.NewRegistry(), identity: identity{cfg: cfg, service: "malachi"}}
	t.identity.set(Identity{})
	t.topics = topicCollector{flows: &t.flows}
	err := t.openExporters(context.Background(), &outages{log: log})
	if err != nil {
		return nil, err
	}
	m := t.provider.Meter(scope)
	for _, h := range []struct {
		to          *metric.Float64Histogram
		name        string
		description string
		bounds      []float64
	}{
		{
			&t.calls, "malachi.rpc.duration", "Server-side duration of API calls.",
			[]float64{.0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60},
		},
		{
			&t.kafkaRequests, "malachi.kafka.request.duration",
			"Duration of Kafka requests, by API and first error code.",
			[]float64{.001, .005, .025, .1, .5, 2.5, 10, 60},
		},
		{
			&t.quorum, "malachi.quorum.wait",
			"Time from the arrival of a batch at the primary until a quorum has fsynced it.", diskLatencyBuckets,
		},
		{&t.barrier, "malachi.journal.barrier.duration", "Write and fsync latency of group commits.", diskLatencyBuckets},
		{
			&t.requests, "malachi.bucket.request.duration",
			"Duration of bucket requests by operation, outcome and price class. For gets, time to first byte.",
			[]float64{.01, .05, .1, .5, 1, 5, 30},
		},
	} {
		if *h.to, err = m.Float64Histogram(h.name, metric.WithUnit("s"), metric.WithDescription(h.description),
			metric.WithExplicitBucketBoundaries(h.bounds...)); err != nil {
			return nil, err
		}
	}
	for _, c := range []struct {
		to          *metric.Int64Counter
		name, unit  string
		description string
	}{
		{&t.produceBatches, "malachi.produce.batches", "{batch}", "Produced batches, by outcome."},
		{&t.produceRecords, "malachi.produce.records", "{record}", "Produced records, by outcome."},
		{&t.produceBytes, "malachi.produce.bytes", "By", "Size of produced batches, by outcome."},
		{
			&t.conditions, "malachi.produce.conditions", "{call}",
			"Conditional appends, by outcome and by where the key was looked up: open_segment or history.",
		},
		{
			&t.schemaDecoded, "malachi.schema.decoded", "{payload}",
			"Keys and values that name a schema and that readers have asked to decode, by outcome: ok or failed.",
		},
		{
			&t.schemaValidated, "malachi.schema.validated", "{record}",
			"Records that were sent to topics with schema validation, by the outcome of their write: ok or failed.",
		},
		{&t.fetchPages, "malachi.fetch.pages", "{page}", "Fetched pages."},
		{&t.fetchRecords, "malachi.fetch.records", "{record}", "Fetched records."},
		{&t.fetchBytes, "malachi.fetch.bytes", "By", "Fetched bytes."},
		{
			&t.networkBytes, "malachi.network.bytes", "By",
			"Bytes of records on the network, by purpose and pair of zones. Only brokers with a zone count them.",
		},
		{
			&t.ingestRejected, "malachi.ingest.rejected.records", "{record}",
			"Records that a successful ingestion request left out, by cause.",
		},
		{&t.ingestRefused, "malachi.ingest.refused.requests", "{request}", "Failed ingestion requests, by cause."},
	} {
		*c.to, err = m.Int64Counter(c.name, metric.WithUnit(c.unit), metric.WithDescription(c.description))
		if err != nil {
			return nil, err
		}
	}
	// An alert sees the first increase of a counter only if it was exported as zero before.
	for _, cause := range []string{"invalid", "too_large"} {
		t.IngestRejected(cause, 0)
	}
	for _, cause := range []string{"invalid", "too_large", "denied", "not_found", "internal", "temporary"} {
		t.ingestRefused.Add(context.Background(), 0, withCause(cause))
	}
	if err := registerOmittedTraces(m, t.traces); err != nil {
		return nil, err
	}
	return t, t.refusals.register(m)
}

// openExporters gives Prometheus and OTLP the same sources.
func (t *Telemetry) openExporters(ctx context.Context, outages *outages) error {
	process := prometheus.NewRegistry()
	process.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	t.registry.MustRegister(process, &t.topics, &t.identity)
	exporter, err := newScrapeReader(t.registry)
	if err != nil {
		return err
	}
	// No measurement is made within a span.
	options := []sdk.Option{sdk.WithReader(exporter), sdk.WithExemplarFilter(exemplar.AlwaysOffFilter)}
	if t.push, err = newPush(ctx, &t.identity, outages); err != nil {
		outages.log.WarnContext(ctx, "metrics are not pushed to an OpenTelemetry collector", "error", err)
	} else if t.push != nil {
		options = append(options, sdk.WithReader(t.push.newReader(ctx, t.push.listProducers(&t.topics, process)...)))
	}
	t.provider = sdk.NewMeterProvider(options...)
	if t.traces, err = newTraces(ctx, &t.identity, outages, &t.topics); err != nil {
		outages.log.WarnContext(ctx, "traces are not pushed to an OpenTelemetry collector", "error", err)
	}
	if t.logs, err = newLogs(ctx, &t.identity, outages); err != nil {
		outages.log.WarnContext(ctx, "logs are not pushed to an OpenTelemetry collector", "error", err)
	}
	return nil
}

// newScrapeReader returns the reader that adds the instruments to a registry.
func newScrapeReader(registry prometheus.Registerer) (sdk.Reader, error) {
	exporter, err := promexporter.New(promexporter.WithRegisterer(registry), promexporter.WithoutScopeInfo(),
		promexporter.WithoutTargetInfo())
	if err != nil {
		return nil, fmt.Errorf("make prometheus exporter: %w", err)
	}
	return exporter, nil
}

func withCause(cause string) metric.AddOption {
	return metric.WithAttributes(attribute.String("cause", cause))
}

// IngestRejected counts records that a successful ingestion request left out.
func (t *Telemetry) IngestRejected(cause string, records int) {
	t.recent.add(time.Now(), func(m *minuteCounts) { m.rejected += uint64(records) })
	t.ingestRejected.Add(context.Background(), int64(records), withCause(cause))
}

// IngestRefused counts one failed ingestion request.
func (t *Telemetry) IngestRefused(cause string) {
	t.recent.addRefusal(time.Now(), cause)
	t.ingestRefused.Add(context.Background(), 1, withCause(cause))
}

// diskLatencyBuckets are histogram bounds in seconds.
var diskLatencyBuckets = []float64{.0001, .00025, .0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10}

// Committed records how long a batch waited for its quorum.
func (t *Telemetry) Committed(waited time.Duration) {
	t.recent.addCommit(time.Now(), waited)
	t.quorum.Record(context.Background(), waited.Seconds())
}

// Barrier records the write latency of a journal commit group.
func (t *Telemetry) Barrier(took time.Duration) {
	t.barrier.Record(context.Background(), took.Seconds())
}

// Requested records one request to a bucket.
func (t *Telemetry) Requested(operation string, err error, took time.Duration) {
	key := requestKey{operation, objectstore.Outcome(err)}
	o, ok := t.options.Load(key)
	if !ok {
		o, _ = t.options.LoadOrStore(key, metric.WithAttributeSet(attribute.NewSet(
			attribute.String("operation", strings.ReplaceAll(operation, " ", "_")),
			attribute.String("outcome", key.outcome), attribute.String("class", priceClass(operation)))))
	}
	t.requests.Record(context.Background(), took.Seconds(), o.(metric.MeasurementOption))
}

// priceClass returns an operation's S3 pricing class. Listings are billed as writes.
func priceClass(operation string) string {
	switch operation {
	case "get", "head", "rules":
		return "read"
	case "delete", "abort":
		return "free"
	}
	return "write"
}

// Call records one call.
func (t *Telemetry) Call(procedure, code string, took time.Duration) {
	key := callKey{procedure, code}
	o, ok := t.options.Load(key)
	if !ok {
		o, _ = t.options.LoadOrStore(key, metric.WithAttributeSet(attribute.NewSet(
			attribute.String("rpc.method", procedure), attribute.String("rpc.connect_rpc.error_code", code))))
	}
	t.calls.Record(context.Background(), took.Seconds(), o.(metric.MeasurementOption))
}

// KafkaRequest records one request of the Kafka listener.
func (t *Telemetry) KafkaRequest(api, code string, took time.Duration) {
	key := callKey{api, code} // unlike a procedure, an API name has no slash
	o, ok := t.options.Load(key)
	if !ok {
		o, _ = t.options.LoadOrStore(key, metric.WithAttributeSet(attribute.NewSet(
			attribute.String("api", api), attribute.String("error", code))))
	}
	t.kafkaRequests.Record(context.Background(), took.Seconds(), o.(metric.MeasurementOption))
}

// Produced records the outcome of one batch.
func (t *Telemetry) Produced(topic storage.TopicUID, records, bytes int, outcome string, took time.Duration) {
	o, ok := t.options.Load(outcome)
	if !ok {
		o, _ = t.options.LoadOrStore(outcome,
			[]metric.AddOption{metric.WithAttributeSet(attribute.NewSet(attribute.String("outcome", outcome)))})
	}
	now, written := time.Now(), outcome == "ok"
	t.recent.addBatch(now, outcome)
	t.flows.add(topic, now, func(f *flow) {
		if written {
			f.written.add(now, records, bytes)
		}
		f.total.written.add(records, bytes, took, written)
	})
	options := o.([]metric.AddOption)
	t.produceBatches.Add(context.Background(), 1, options...)
	t.produceRecords.Add(context.Background(), int64(records), options...)
	t.produceBytes.Add(context.Background(), int64(bytes), options...)
}

// ProducedIf records the outcome of one conditional append.
func (t *Telemetry) ProducedIf(outcome string, readHistory bool) {
	key := lookupKey{outcome, "open_segment"}
	if readHistory {
		key.lookup = "history"
	}
	o, ok := t.options.Load(key)
	if !ok {
		o, _ = t.options.LoadOrStore(key, metric.WithAttributeSet(attribute.NewSet(
			attribute.String("outcome", outcome), attribute.String("lookup", key.lookup))))
	}
	t.conditions.Add(context.Background(), 1, o.(metric.MeasurementOption))
}

// Fetched records one page or failed fetch.
func (t *Telemetry) Fetched(topic storage.TopicUID, records, bytes int, took time.Duration, err error) {
	now := time.Now()
	t.flows.add(topic, now, func(f *flow) {
		if records > 0 || err != nil {
			f.read.add(now, records, bytes)
			f.total.read.add(records, bytes, took, err == nil)
		}
	})
	if err != nil {
		return
	}
	t.fetchPages.Add(context.Background(), 1)
	t.fetchRecords.Add(context.Background(), int64(records))
	t.fetchBytes.Add(context.Background(), int64(bytes))
}

// Transferred counts bytes that went from one zone to another, or within one.
func (t *Telemetry) Transferred(purpose, from, to string, bytes int) {
	key := transferKey{purpose, from, to}
	o, ok := t.options.Load(key)
	if !ok {
		o, _ = t.options.LoadOrStore(key, metric.WithAttributeSet(attribute.NewSet(
			attribute.String("purpose", purpose), attribute.String("from_zone", from),
			attribute.String("to_zone", to))))
	}
	t.networkBytes.Add(context.Background(), int64(bytes), o.(metric.MeasurementOption))
}

// Handler serves the Prometheus text format.
func (t *Telemetry) Handler() http.Handler {
	// A scrape can block on a hung disk after its client has left.
	return promhttp.HandlerFor(t.registry, promhttp.HandlerOpts{MaxRequestsInFlight: 16})
}

// Close shuts down the providers without waiting for an unreachable collector.
func (t *Telemetry) Close(ctx context.Context) error {
	if t.logs != nil {
		t.logs.guard.close(ctx, t.logs.processor.Shutdown)
		t.logs.backlog.logDrops(ctx, &t.logs.guard)
	}
	if t.traces != nil {
		t.traces.guard.close(ctx, t.traces.provider.Shutdown)
		t.traces.backlog.logDrops(ctx, &t.traces.guard)
	}
	if t.push == nil {
		return t.provider.Shutdown(ctx)
	}
	t.push.guard.close(ctx, t.provider.Shutdown)
	return nil
}

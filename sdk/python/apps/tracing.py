"""Checks the spans and metrics of a record whose handler fails once, with the OpenTelemetry SDK."""

import os

from opentelemetry import metrics, trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from malachi import Client, GroupConsumer, Producer, Record, otel

exporter, provider = InMemorySpanExporter(), TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(exporter))
reader = InMemoryMetricReader()
metrics.set_meter_provider(MeterProvider([reader]))
topic, servers = os.environ["TOPIC"], os.environ["MALACHI_SERVER"].split(",")
handled: list[tuple[Record, trace.SpanContext]] = []


def handler(record: Record) -> None:
    handled.append((record, trace.get_current_span().get_span_context()))
    if len(handled) == 1:
        raise KeyError


with Client(servers, credential=os.environ["MALACHI_KEY"], tracer=otel.Tracer(provider)) as client:
    producer = Producer(client, topic)
    with provider.get_tracer("test").start_as_current_span("request"):
        producer.send("traced")
    GroupConsumer(client, topic, "g", exit_at_end=True).handle(handler)
    record = handled[0][0]
    producer.send("forwarded", headers=record.headers)
    producer.send("full", headers=[("a", "b")] * 64)

send, request, failed, retried, forwarded, full = exporter.get_finished_spans()
assert (send.name, send.kind, send.parent) == (f"send {topic}", trace.SpanKind.PRODUCER, request.context)
assert trace.get_current_span(otel.extract(record)).get_span_context().span_id == send.context.span_id
for span, (_, current) in zip((failed, retried), handled, strict=True):
    assert (span.name, span.kind, span.context) == (f"process {topic}", trace.SpanKind.CONSUMER, current)
    assert (span.context.trace_id, span.parent.span_id) == (request.context.trace_id, send.context.span_id)
assert (failed.attributes["error.type"], failed.status.is_ok, retried.status.is_ok) == ("KeyError", False, True)
assert dict(retried.attributes) == {
    "messaging.system": "malachi",
    "messaging.destination.name": topic,
    "messaging.operation.name": "process",
    "messaging.operation.type": "process",
    "messaging.consumer.group.name": "g",
    "messaging.message.id": record.id,
}
assert [link.context.span_id for link in forwarded.links] == [send.context.span_id]
assert full.status.is_ok
counts = {
    (metric.name, point.attributes.get("error.type")): point.count if metric.unit == "s" else point.value
    for scope in reader.get_metrics_data().resource_metrics[0].scope_metrics
    if scope.scope.name == "malachi"
    for metric in scope.metrics
    for point in metric.data.data_points
}
assert counts == {
    ("messaging.client.sent.messages", None): 3,
    ("messaging.client.operation.duration", None): 3,
    ("messaging.client.consumed.messages", None): 1,
    ("messaging.client.consumed.messages", "KeyError"): 1,
    ("messaging.process.duration", None): 1,
    ("messaging.process.duration", "KeyError"): 1,
}, counts

"""Traces and metrics with OpenTelemetry. It needs the extra `malachi-client[otel]`."""

import contextlib
import time
from collections.abc import Iterator

from opentelemetry import metrics, trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, Span, SpanKind, StatusCode, TracerProvider
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from ._errors import MalachiError
from ._records import Record
from ._tracer import EndSpan

__all__ = ["Tracer", "extract"]

_W3C = TraceContextTextMapPropagator()
_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10)


def extract(record: Record) -> Context:
    """Return the trace context of a record, to use as the parent of a span."""
    return _extract(record.headers)


class Tracer:
    """The `tracer` of a client. It uses the global providers by default."""

    def __init__(
        self, provider: TracerProvider | None = None, *, meter_provider: metrics.MeterProvider | None = None
    ) -> None:
        self._tracer = trace.get_tracer("malachi", tracer_provider=provider)
        meter = metrics.get_meter("malachi", meter_provider=meter_provider)
        self._send = _Operation(meter, "messaging.client.sent.messages", "messaging.client.operation.duration")
        self._process = _Operation(meter, "messaging.client.consumed.messages", "messaging.process.duration")

    def start_send(self, topic: str, headers: list[tuple[str, bytes]]) -> tuple[dict[str, bytes], EndSpan]:
        earlier = trace.get_current_span(_extract(headers)).get_span_context()
        attributes = _attributes("send", topic)
        span = self._tracer.start_span(
            f"send {topic}",
            kind=SpanKind.PRODUCER,
            attributes=attributes,
            links=[Link(earlier)] if earlier.is_valid else [],
        )
        added: dict[str, str] = {}
        if all(name != "traceparent" for name, _ in headers):
            _W3C.inject(added, trace.set_span_in_context(span))
        return {name: value.encode() for name, value in added.items()}, self._send.begin(span, attributes)

    @contextlib.contextmanager
    def process(self, topic: str, group: str, record: Record) -> Iterator[None]:
        attributes = _attributes("process", topic) | {"messaging.consumer.group.name": group}
        span = self._tracer.start_span(
            f"process {topic}", extract(record), SpanKind.CONSUMER, attributes | {"messaging.message.id": record.id}
        )
        end = self._process.begin(span, attributes)
        try:
            with trace.use_span(span, record_exception=False, set_status_on_exception=False):
                yield
        except BaseException as error:
            end(error)
            raise
        end(None)


def _extract(headers: list[tuple[str, bytes]]) -> Context:
    return _W3C.extract({name: value.decode("latin-1") for name, value in headers if name in _W3C.fields})


def _attributes(operation: str, topic: str) -> dict[str, str]:
    return {
        "messaging.system": "malachi",
        "messaging.destination.name": topic,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
    }


def _name_error(error: BaseException) -> str:
    return str(error.reason or error.code.value) if isinstance(error, MalachiError) else type(error).__qualname__


class _Operation:
    """The instruments of one kind of span."""

    def __init__(self, meter: metrics.Meter, counter: str, histogram: str) -> None:
        self._messages = meter.create_counter(counter, "{message}")
        self._duration = meter.create_histogram(histogram, "s", explicit_bucket_boundaries_advisory=_BUCKETS)

    def begin(self, span: Span, attributes: dict[str, str]) -> EndSpan:
        """Return a function that ends the span and, sampled or not, records its metrics."""
        began = time.monotonic()

        def end(error: BaseException | None) -> None:
            labels = attributes
            if error is not None:
                labels = attributes | {"error.type": _name_error(error)}
                span.set_attribute("error.type", labels["error.type"])
                span.set_status(StatusCode.ERROR)
            span.end()
            self._messages.add(1, labels)
            self._duration.record(time.monotonic() - began, labels)

        return end

"""Tracing with OpenTelemetry. It needs the extra `malachi-client[otel]`."""

import contextlib
from collections.abc import Iterator

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, Span, SpanKind, StatusCode, TracerProvider
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from ._errors import MalachiError
from ._records import Record
from ._tracer import EndSpan

__all__ = ["Tracer", "extract"]

_W3C = TraceContextTextMapPropagator()


def extract(record: Record) -> Context:
    """Return the trace context of a record, to use as the parent of a span."""
    return _extract(record.headers)


class Tracer:
    """The `tracer` of a client. It uses the global provider by default."""

    def __init__(self, provider: TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer("malachi", tracer_provider=provider)

    def start_send(self, topic: str, headers: list[tuple[str, bytes]]) -> tuple[dict[str, bytes], EndSpan]:
        earlier = trace.get_current_span(_extract(headers)).get_span_context()
        span = self._tracer.start_span(
            f"send {topic}",
            kind=SpanKind.PRODUCER,
            attributes=_attributes("send", topic),
            links=[Link(earlier)] if earlier.is_valid else [],
        )
        added: dict[str, str] = {}
        if all(name != "traceparent" for name, _ in headers):
            _W3C.inject(added, trace.set_span_in_context(span))
        return {name: value.encode() for name, value in added.items()}, lambda error: _end(span, error)

    @contextlib.contextmanager
    def process(self, topic: str, group: str, record: Record) -> Iterator[None]:
        attributes = {"messaging.consumer.group.name": group, "messaging.message.id": record.id}
        span = self._tracer.start_span(
            f"process {topic}", extract(record), SpanKind.CONSUMER, _attributes("process", topic) | attributes
        )
        try:
            with trace.use_span(span, record_exception=False, set_status_on_exception=False):
                yield
        except BaseException as error:
            _end(span, error)
            raise
        _end(span, None)


def _extract(headers: list[tuple[str, bytes]]) -> Context:
    return _W3C.extract({name: value.decode("latin-1") for name, value in headers if name in _W3C.fields})


def _attributes(operation: str, topic: str) -> dict[str, str]:
    return {
        "messaging.system": "malachi",
        "messaging.destination.name": topic,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
    }


def _end(span: Span, error: BaseException | None) -> None:
    if error is not None:
        kind = (error.reason or error.code.value) if isinstance(error, MalachiError) else type(error).__qualname__
        span.set_attribute("error.type", str(kind))
        span.set_status(StatusCode.ERROR)
    span.end()

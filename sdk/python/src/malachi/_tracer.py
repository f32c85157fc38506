"""The interface through which a client traces records, without depending on a library."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol, runtime_checkable

from ._records import OutgoingRecord, Record, add_headers

type EndSpan = Callable[[BaseException | None], None]


@runtime_checkable
class Tracer(Protocol):
    def start_send(self, topic: str, headers: list[tuple[str, bytes]]) -> tuple[dict[str, bytes], EndSpan]:
        """Start the span of a record. Return the headers to add, and the function that ends it."""

    def process(self, topic: str, group: str, record: Record) -> AbstractContextManager[object]:
        """Return the span in which a handler runs."""


def trace_record(tracer: Tracer, topic: str, record: OutgoingRecord, size: int) -> tuple[int, EndSpan]:
    """Start a record's span, and add its context if it fits. Return the record's new size."""
    added, end_span = tracer.start_send(topic, list(record.headers))
    return add_headers(record, size, added) or size, end_span

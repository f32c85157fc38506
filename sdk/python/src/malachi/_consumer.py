"""The standalone consumer."""

import itertools
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from threading import Event
from typing import Generic, Literal, TypeAlias, TypeVar

from connectrpc.code import Code
from protobuf import Oneof
from protobuf.wkt import Timestamp

from ._client import Client
from ._connection import method
from ._errors import MalachiError, invalid
from ._records import Record, open_page, to_timestamp
from ._wait import backoff, raise_if_canceled, sleep
from .v1.common_pb import Encoding, Gap
from .v1.fetch_pb import FetchRequest, FetchResponse, GetCursorRequest, GetCursorResponse, StartPosition

_FETCH = method("FetchService", "Fetch", FetchRequest, FetchResponse)
_GET_CURSOR = method("FetchService", "GetCursor", GetCursorRequest, GetCursorResponse)

# The long poll is short because a request cannot be interrupted.
POLL_WAIT_MS = 1000

Start: TypeAlias = Literal["earliest", "latest"] | datetime
"""The oldest retained record, new records only, or an append time."""

T = TypeVar("T")


@dataclass(frozen=True)
class Page:
    records: list[Record]
    cursor: str
    """The position after these records."""


class Restarting(Generic[T]):
    """An iterable with a new generator for every loop.

    Python cannot tell a generator that the loop's body raised. A second loop over the same one
    would resume it, which marks the failed item as processed.
    """

    def __init__(self, start: Callable[[], Iterator[T]]) -> None:
        self._start = start

    def __iter__(self) -> Iterator[T]:
        return self._start()


class Consumer:
    """Reads a whole topic, in order per key. It resumes automatically after failures.

    Args:
        start: The start position.
        cursor: A saved cursor. If it is not empty, it overrides `start`.
        exit_at_end: End the loop after the records that were acknowledged before it began.
        max_records: Maximum records per page.
        max_bytes: Maximum payload bytes per page.
        fail_on_gap: Raise DATA_TRIMMED or DATA_LOST instead of skipping a gap.
        on_gap: Called when records no longer exist. By default, lost records are logged.
        cancel: Setting it makes the loop raise an error with the code CANCELED.

    Attributes:
        cursor: The position after the last page that the loop has finished. A consumer that starts
            there, or another loop over this one, skips nothing but repeats a partly read page.
    """

    def __init__(
        self,
        client: Client,
        topic: str,
        *,
        start: Start = "earliest",
        cursor: str | None = None,
        exit_at_end: bool = False,
        max_records: int = 1000,
        max_bytes: int = 1 << 20,
        fail_on_gap: bool = False,
        on_gap: Callable[[Gap], None] | None = None,
        cancel: Event | None = None,
    ) -> None:
        self.cursor = cursor or ""
        self._connection = client._connection
        self._start = start_position(start)
        self._exit_at_end = exit_at_end
        self._on_gap = on_gap
        self._cancel = cancel
        self._request = FetchRequest(
            topic=topic,
            max_records=max_records,
            max_bytes=max_bytes,
            fail_on_gap=fail_on_gap,
            encoding=Encoding.DATA,
            want_at_tail=exit_at_end,
            wait_ms=0 if exit_at_end else POLL_WAIT_MS,
        )

    def __iter__(self) -> Iterator[Record]:
        for page in self.pages():
            for record in page.records:
                yield record
                raise_if_canceled(self._cancel)

    def pages(self) -> Iterable[Page]:
        """Yield whole pages. Save a page's cursor with its results to process it exactly once."""
        return Restarting(self._read_pages)

    def _read_pages(self) -> Iterator[Page]:
        # A retry from `latest` would skip records, so the start becomes a cursor first.
        self.cursor = self._resolve(None if self.cursor else self._start, self.cursor)
        if self._exit_at_end:
            self._request.end = self._resolve(start_position("latest"))
        while True:
            page = self._fetch()
            records = open_page(page, self._on_gap)
            if records:
                yield Page(records, page.cursor)
            raise_if_canceled(self._cancel)  # the loop's body may have given up because of it
            self.cursor = page.cursor
            if self._exit_at_end and not records and page.at_tail:
                return

    def _resolve(self, start: StartPosition | None, cursor: str = "") -> str:
        request = GetCursorRequest(topic=self._request.topic, start=start, cursor=cursor)
        return self._connection.call(_GET_CURSOR, request, cancel=self._cancel).cursor

    def _fetch(self) -> FetchResponse:
        """Fetch a page. With an end, repeat until there is progress or the end is confirmed."""
        self._request.cursor = self.cursor
        timeout = self._connection.request_timeout + self._request.wait_ms / 1000
        deadline = time.monotonic() + self._connection.retry_timeout
        for failures in itertools.takewhile(lambda _: time.monotonic() < deadline, itertools.count(1)):
            page = self._connection.call(_FETCH, self._request, cancel=self._cancel, attempt_timeout=timeout)
            if not self._exit_at_end or page.at_tail or page.cursor != self.cursor:
                return page
            sleep(backoff(failures), self._cancel)
        raise MalachiError(Code.UNAVAILABLE, "no broker could confirm the end of the topic")


def start_position(start: Start) -> StartPosition:
    if isinstance(start, datetime):
        return StartPosition(at=Oneof[Literal["time"], Timestamp]("time", to_timestamp("start", start)))
    if start == "earliest":
        return StartPosition(at=Oneof[Literal["earliest"], bool]("earliest", True))
    if start == "latest":
        return StartPosition(at=Oneof[Literal["latest"], bool]("latest", True))
    raise invalid(f'start is {start!r}: use "earliest", "latest" or a datetime, or pass a cursor as cursor')

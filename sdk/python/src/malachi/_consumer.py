"""The standalone consumer."""

import copy
import itertools
import secrets
import time
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import ClassVar, Literal, TypeAlias

from connectrpc.code import Code
from protobuf import Oneof
from protobuf.wkt import Timestamp

from ._ahead import Ahead
from ._base import AsyncClientBase, BaseClient, SyncClientBase, connection_of
from ._brokers import Affinity
from ._codec import FetchedPage
from ._connection import method
from ._errors import MalachiError, check_callbacks, check_count, check_type, invalid
from ._fetch import get_cursor, report_page, suggests_backlog
from ._filter import Filter
from ._records import Record, to_timestamp
from ._runtime import run
from ._wait import Cancel, backoff, raise_if_canceled
from .v1.common_pb import Encoding, Gap
from .v1.fetch_pb import FetchRequest, StartPosition

_FETCH = method("FetchService", "Fetch", FetchRequest, FetchedPage)

# The long poll is short because a hung broker is noticed only once a poll is overdue.
POLL_WAIT_MS = 1000

# Not a type statement, because programs may inspect this public alias at run time.
Start: TypeAlias = Literal["earliest", "latest"] | datetime  # noqa: UP040
"""The oldest retained record, new records only, or an append time."""


@dataclass(frozen=True)
class Page:
    records: list[Record]
    """With a filter, this is empty if the cursor has only passed other records."""
    cursor: str
    """The position after these records."""


class Restarting[T]:
    """An iterable with a new generator for every loop.

    Python cannot tell a generator that the loop's body raised. A second loop over the same one
    would resume it, which marks the failed item as processed.
    """

    def __init__(self, start: Callable[[], Iterator[T]]) -> None:
        self._start = start

    def __iter__(self) -> Iterator[T]:
        return self._start()


class AsyncRestarting[T]:
    """`Restarting` for `async for`."""

    def __init__(self, start: Callable[[], AsyncIterator[T]]) -> None:
        self._start = start

    def __aiter__(self) -> AsyncIterator[T]:
        return self._start()


class BaseConsumer:
    """Reads a whole topic, in order per key. It resumes automatically after failures.

    Args:
        start: The start position.
        cursor: A saved cursor. If it is not empty, it overrides `start`.
        exit_at_end: End the loop after the records that were acknowledged before it began.
        filter: Read only the matching records. Resume from a cursor with the same filter.
        max_records: Maximum records per page.
        max_bytes: Maximum payload bytes per page.
        fail_on_gap: Raise DATA_TRIMMED or DATA_LOST instead of skipping a gap.
        on_gap: Called for each gap. By default, LOST is logged, and COMPACTED raises.
        decode: Have the broker turn keys and values that have a schema into JSON text, which a
            filter's `contains` then searches. A filter's key still matches the stored bytes.
        cancel: Setting it makes the loop raise an error with the code CANCELED.

    Attributes:
        cursor: The position after the last page that the loop has finished. A consumer that starts
            there, or another loop over this one, skips nothing but repeats a partly read page.
    """

    _client_type: ClassVar[type[BaseClient]]

    def __init__(
        self,
        client: BaseClient,
        topic: str,
        *,
        start: Start = "earliest",
        cursor: str | None = None,
        exit_at_end: bool = False,
        filter: Filter | None = None,
        max_records: int = 1000,
        max_bytes: int = 1 << 20,
        fail_on_gap: bool = False,
        on_gap: Callable[[Gap], object] | None = None,
        decode: bool = False,
        cancel: Cancel | None = None,
    ) -> None:
        check_type("cursor", cursor, str | None, "a string")
        check_type("filter", filter, Filter | None, "malachi.Filter")
        check_count("max_records", max_records, 0)
        check_count("max_bytes", max_bytes, 0)
        check_callbacks(on_gap=on_gap)
        self.cursor = cursor or ""
        self._connection = connection_of(client, self._client_type, topic)
        self._start = start_position(start)
        self._exit_at_end = exit_at_end
        self._filter = filter
        self._on_gap = on_gap
        self._cancel = cancel
        self._ahead: dict[str, Ahead[FetchedPage]] = {}  # at most one, by its cursor
        self._affinity = Affinity()
        self._request = FetchRequest(
            topic=topic,
            filter=filter._wire if filter else None,
            max_records=max_records,
            max_bytes=max_bytes,
            fail_on_gap=fail_on_gap,
            encoding=Encoding.DATA,
            decode=decode,
            want_at_tail=exit_at_end,
            wait_ms=0 if exit_at_end else POLL_WAIT_MS,
            hint_seed=secrets.randbits(32),  # applications often seed `random` alike in every process
        )

    async def _position(self) -> None:
        # A retry from `latest` would skip records, so the start becomes a cursor first.
        start = None if self.cursor else self._start
        self.cursor = await get_cursor(self._connection, self._request.topic, start, self._cancel, self.cursor)

    async def _begin(self) -> None:
        self._ahead = {}  # this loop can have another end
        await self._position()
        if self._exit_at_end:
            latest = start_position("latest")
            self._request.end = await get_cursor(self._connection, self._request.topic, latest, self._cancel)

    async def _next_page(self, finished: Page | None) -> Page | None:
        """Move past the page that the loop has finished. Return the next one, if there is any."""
        raise_if_canceled(self._cancel)  # the loop's body may have given up because of it
        if finished:
            self.cursor = finished.cursor
        while True:
            fetched = await self._fetch()
            page, runtime = fetched.message, self._connection.runtime
            if page.server:
                self._connection.move(self._affinity, page.server, self._cancel)
            await report_page(runtime, page, self._on_gap, self._filter)
            records = fetched.records
            if suggests_backlog(records, self._request.max_records, self._request.max_bytes):
                await self._fetch_ahead(page.cursor)
            # If matches are rare, a saved cursor would otherwise fall behind the topic's retention.
            if records or (self._filter and page.cursor != self.cursor):
                return Page(records, page.cursor)
            self.cursor = page.cursor
            if self._exit_at_end and page.at_tail:
                return None

    async def _fetch_ahead(self, cursor: str) -> None:
        """Make one attempt without a wait, so that it soon ends even if the loop is abandoned."""
        connection, request = self._connection, copy.copy(self._request)
        request.cursor, request.wait_ms = cursor, 0
        ahead = Ahead(
            connection.runtime, lambda _: connection.call(_FETCH, request, retry_timeout=0, affinity=self._affinity)
        )
        self._ahead = {cursor: ahead}
        await connection.runtime.share()  # sends it, even if the loop's body never waits

    async def _fetch(self) -> FetchedPage:
        """Fetch a page. With an end, repeat until there is progress or the end is confirmed."""
        ahead = self._ahead.pop(self.cursor, None)
        if ahead and (early := await ahead.take(self._cancel)) and early.records:
            return early
        self._request.cursor = self.cursor
        timeout = self._connection.request_timeout + self._request.wait_ms / 1000
        deadline = time.monotonic() + self._connection.retry_timeout
        for failures in itertools.takewhile(lambda _: time.monotonic() < deadline, itertools.count(1)):
            page = await self._connection.call(
                _FETCH, self._request, cancel=self._cancel, attempt_timeout=timeout, affinity=self._affinity
            )
            if not self._exit_at_end or page.message.at_tail or page.message.cursor != self.cursor:
                return page
            await self._connection.runtime.sleep(backoff(failures), self._cancel)
        raise MalachiError(Code.UNAVAILABLE, "no broker could confirm the end of the topic")


class Consumer(BaseConsumer):
    """Reads a whole topic, in order per key. `BaseConsumer` lists the arguments."""

    _client_type = SyncClientBase

    def ready(self) -> None:
        """Resolve the start position now, so that "latest" includes all records sent from now."""
        run(self._position())

    def __iter__(self) -> Iterator[Record]:
        for page in self._read_pages():
            for record in page.records:
                yield record
                if self._cancel is not None:
                    raise_if_canceled(self._cancel)

    def pages(self) -> Iterable[Page]:
        """Yield whole pages. Save a page's cursor with its results to process it exactly once."""
        return Restarting(self._read_pages)

    def _read_pages(self) -> Iterator[Page]:
        run(self._begin())
        page = None
        while page := run(self._next_page(page)):
            yield page


class AsyncConsumer(BaseConsumer):
    """`Consumer` for asyncio."""

    _client_type = AsyncClientBase

    async def ready(self) -> None:
        """Resolve the start position now, so that "latest" includes all records sent from now."""
        await self._position()

    async def __aiter__(self) -> AsyncIterator[Record]:
        async for page in self._read_pages():
            for record in page.records:
                yield record
                if self._cancel is not None:
                    raise_if_canceled(self._cancel)

    def pages(self) -> AsyncIterable[Page]:
        """Yield whole pages. Save a page's cursor with its results to process it exactly once."""
        return AsyncRestarting(self._read_pages)

    async def _read_pages(self) -> AsyncIterator[Page]:
        await self._begin()
        page = None
        while page := await self._next_page(page):
            yield page


def start_position(start: Start) -> StartPosition:
    if isinstance(start, datetime):
        return StartPosition(at=Oneof[Literal["time"], Timestamp]("time", to_timestamp("start", start)))
    if start == "earliest":
        return StartPosition(at=Oneof[Literal["earliest"], bool]("earliest", True))
    if start == "latest":
        return StartPosition(at=Oneof[Literal["latest"], bool]("latest", True))
    raise invalid(f'start is {start!r}: use "earliest", "latest" or a datetime, or pass a cursor as cursor')

"""The reads that the client and both kinds of consumer share."""

from collections.abc import Callable

from connectrpc.code import Code

from ._connection import Connection, method
from ._errors import MalachiError, check_callbacks, check_type
from ._filter import Filter, filter_by_key
from ._records import Data, Record, logger
from ._runtime import Runtime
from ._wait import Cancel
from .v1.common_pb import Encoding, Gap, Reason
from .v1.fetch_pb import (
    FetchResponse,
    GetCursorRequest,
    GetCursorResponse,
    ReadLastRequest,
    ReadLastResponse,
    StartPosition,
)

_GET_CURSOR = method("FetchService", "GetCursor", GetCursorRequest, GetCursorResponse)
_READ_LAST = method("FetchService", "ReadLast", ReadLastRequest, ReadLastResponse)

# The broker's default number of records in a page.
_DEFAULT_RECORDS = 1000

type OnGap = Callable[[Gap], object] | None


async def get_cursor(
    connection: Connection, topic: str, start: StartPosition | None, cancel: Cancel | None, cursor: str = ""
) -> str:
    request = GetCursorRequest(topic=topic, start=start, cursor=cursor)
    return (await connection.call(_GET_CURSOR, request, cancel=cancel)).cursor


async def report_page(
    runtime: Runtime, page: FetchResponse | ReadLastResponse, on_gap: OnGap, filter: Filter | None = None
) -> None:
    """Report the gaps of a page, and records that a search could not decode."""
    if filter and filter._wire.contains and page.decoding and page.decoding.failed and not filter._has_warned:
        filter._has_warned = True
        logger.warning("the search can miss records that cannot be decoded: %s", page.decoding.reason)
    for gap in page.gaps:
        if on_gap:
            await runtime.resolve(on_gap(gap))
        elif gap.kind == Gap.Kind.LOST:
            logger.warning("skipping lost records in range %s", gap.range)
        elif gap.kind == Gap.Kind.COMPACTED:
            message = (
                "compaction removed tombstones that this cursor had not reached: rebuild the consumer's state "
                "from the start of the topic, or pass on_gap to continue"
            )
            raise MalachiError(Code.DATA_LOSS, message, reason=Reason.DATA_TRIMMED)
        elif not gap.has_field("offsets"):  # only a lookup in Kafka partitions reports such a trim
            logger.warning("a newer record of the key may have been trimmed from range %s", gap.range)


def suggests_backlog(records: list[Record], max_records: int, max_bytes: int) -> bool:
    """Report whether a page is about full. A limit of 0 is the broker's default."""
    if len(records) >= (max_records or _DEFAULT_RECORDS):
        return True
    # An estimate, because reading every value would cost more than it saves.
    return bool(records) and 2 * len(records) * len(records[-1].value) >= (max_bytes or 1 << 20)


async def find_last(
    connection: Connection, topic: str, key: Data, fail_on_gap: bool, on_gap: OnGap, decode: bool, cancel: Cancel | None
) -> Record | None:
    """Search backwards until the key is found or the start of the topic is reached."""
    check_type("topic", topic, str, "a string")
    check_callbacks(on_gap=on_gap)
    by_key = filter_by_key(key)
    request = ReadLastRequest(topic=topic, count=1, filter=by_key._wire, encoding=Encoding.DATA, decode=decode)
    while True:
        page = await connection.call(_READ_LAST, request, cancel=cancel)
        if fail_on_gap and (lost := [gap.range for gap in page.gaps if gap.kind == Gap.Kind.LOST]):
            message = f"the key's last record may be among the lost records of range {lost[0]}"
            raise MalachiError(Code.DATA_LOSS, f"{message}: omit fail_on_gap to skip them", reason=Reason.DATA_LOST)
        if fail_on_gap and any(gap.kind == Gap.Kind.TRIMMED for gap in page.gaps):
            message = "the key's last record may have been trimmed: omit fail_on_gap to get an older one"
            raise MalachiError(Code.DATA_LOSS, message, reason=Reason.DATA_TRIMMED)
        await report_page(connection.runtime, page, on_gap)
        if page.records:
            return Record(page.records[-1])
        if not page.has_older:
            return None
        if page.start_cursor == request.before:
            raise MalachiError(Code.UNAVAILABLE, "the lookup is incomplete, because the broker made no progress: retry")
        request.before = page.start_cursor

"""Conversion between records and their wire form."""

import logging
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import Literal, TypeAlias

from connectrpc.code import Code
from protobuf import Oneof
from protobuf.wkt import Timestamp

from ._errors import MalachiError, invalid
from .v1 import common_pb
from .v1.common_pb import Gap, Header, Payload, Reason
from .v1.fetch_pb import FetchedRecord, FetchResponse

Data: TypeAlias = bytes | bytearray | memoryview | str
Headers: TypeAlias = Mapping[str, Data] | Iterable[tuple[str, Data]]

# An upper bound on the protobuf framing of a record, and of each of its headers.
_FRAMING_BYTES = 40

logger = logging.getLogger("malachi")


class Record:
    """A stored record."""

    __slots__ = ("_wire",)

    def __init__(self, wire: FetchedRecord) -> None:
        self._wire = wire

    @property
    def key(self) -> bytes | None:
        """None if the record has no key."""
        return _bytes_of(self._wire.key)

    @property
    def value(self) -> bytes:
        return _bytes_of(self._wire.value) or b""

    @property
    def headers(self) -> list[tuple[str, bytes]]:
        """In their order. A key may repeat."""
        return [(header.key, _bytes_of(header.value) or b"") for header in self._wire.headers]

    @property
    def time(self) -> datetime:
        """The producer's timestamp."""
        return (self._wire.time or Timestamp()).to_datetime()

    @property
    def append_time(self) -> datetime:
        """When the broker accepted the record."""
        return (self._wire.append_time or Timestamp()).to_datetime()

    @property
    def id(self) -> str:
        """Identifies the record across redeliveries."""
        return self._wire.id

    def __repr__(self) -> str:
        return f"Record(key={self.key!r}, value={self.value!r}, headers={self.headers!r})"


def open_page(page: FetchResponse, on_gap: Callable[[Gap], None] | None) -> list[Record]:
    """Report the gaps of a page with the DATA encoding, and return its records."""
    for gap in page.gaps:
        if on_gap:
            on_gap(gap)
        elif gap.kind == Gap.Kind.LOST:
            logger.warning("skipping lost records in range %s", gap.range)
    return [Record(record) for record in page.records]


def encode_record(
    value: Data, key: Data | None, headers: Headers, time: datetime | None
) -> tuple[common_pb.Record, int]:
    """Copy a record into its wire form, and estimate its encoded size.

    It checks the broker's limits, because one invalid record would fail its whole batch.
    """
    value = _to_bytes("value", value)
    record, size = common_pb.Record(value=_payload(value)), len(value)
    if key is not None:
        key = _to_bytes("key", key)
        record.key = _payload(key)
        size += _check_limit("key size", len(key), 64 << 10)
    count = 0
    if headers:
        for name, data in headers.items() if isinstance(headers, Mapping) else headers:
            encoded = _to_bytes("header value", data)
            size += _check_limit("header key size", len(_to_bytes("header key", name)), 256) + len(encoded)
            if not isinstance(name, str):
                raise invalid(f"the record's header key is {name!r}: use str")
            record.headers.append(Header(key=name, value=_payload(encoded)))
        count = _check_limit("header count", len(record.headers), 64)
    if time is not None:
        record.time = to_timestamp("the record's time", time)
    return record, _check_limit("size", size, 1 << 20) + _FRAMING_BYTES * (1 + count)


def to_timestamp(name: str, time: datetime) -> Timestamp:
    if not 1678 <= time.year <= 2261:  # brokers store 64 bits of nanoseconds
        raise invalid(f"{name} is {time}: use 1678 to 2261")
    return Timestamp.from_datetime(time.astimezone())  # a naive time is local


def _to_bytes(name: str, data: object) -> bytes:
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytearray | memoryview):
        return bytes(data)
    raise invalid(f"the record's {name} is of type {type(data).__name__}: use bytes or str")


def _check_limit(name: str, actual: int, limit: int) -> int:
    if actual <= limit:
        return actual
    message = f"the record's {name} is {actual}: the limit is {limit}"
    raise MalachiError(Code.RESOURCE_EXHAUSTED, message, reason=Reason.LIMIT_EXCEEDED)


def _payload(data: bytes) -> Payload:
    form: Oneof[Literal["data"], bytes] = Oneof("data", data)
    return Payload(form=form)


def _bytes_of(payload: Payload | None) -> bytes | None:
    form = payload.form if payload else None
    return form.value if form and form.field == "data" else None

"""Conversion between records and their wire form."""

import logging
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Literal, TypeAlias

from connectrpc.code import Code
from protobuf import Oneof
from protobuf.wkt import Timestamp

from ._errors import MalachiError, check_count, check_type, invalid
from .v1 import common_pb
from .v1.common_pb import Header, Payload, Reason
from .v1.fetch_pb import FetchedRecord, SchemaUse

Data: TypeAlias = bytes | bytearray | memoryview | str
Headers: TypeAlias = Mapping[str, Data] | Iterable[tuple[str, Data]]

# An upper bound on the protobuf framing of a record, and of each of its headers.
_FRAMING_BYTES = 40
_MAX_BYTES, _MAX_HEADERS = 1 << 20, 64
_DEAD_LETTER_PREFIX = "malachi-dead-letter-"
_MAX_ERROR_BYTES = 1024
NO_DECODED_LETTERS = "a dead letter needs the stored bytes: remove decode, or the dead letters"

logger = logging.getLogger("malachi")


class _Null(bytes):
    def __repr__(self) -> str:
        return "NULL"


NULL: bytes = _Null()
"""A null header value, which Kafka distinguishes from an empty one. Test for it with `is`."""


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
        """In their order. A key may repeat. A null value is `NULL`, which equals `b""`."""
        return [(h.key, NULL if h.null else _bytes_of(h.value) or b"") for h in self._wire.headers]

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

    @property
    def tombstone(self) -> bool:
        """Whether the record marks its key as deleted. Its value is then empty."""
        return self._wire.tombstone

    @property
    def partition(self) -> int | None:
        """The Kafka partition that holds the record, or None if the topic is elastic."""
        return self._wire.partition if self._wire.has_field("partition") else None

    @property
    def key_schema(self) -> SchemaUse | None:
        """With `decode`, the key's schema. The key is JSON unless that has an `error`."""
        return self._wire.key_schema

    @property
    def value_schema(self) -> SchemaUse | None:
        """Like `key_schema`, for the value."""
        return self._wire.value_schema

    def __repr__(self) -> str:
        content = "tombstone=True" if self.tombstone else f"value={self.value!r}"
        return f"Record(key={self.key!r}, {content}, headers={self.headers!r})"


class _NoValue(bytes):
    """The default of `value`, which only a tombstone may omit."""


NO_VALUE: bytes = _NoValue()


def require_value(value: Data, tombstone: bool) -> None:
    if value is NO_VALUE and not tombstone:
        raise TypeError("missing argument 'value': pass a value, or tombstone=True to delete the key")


def encode_record(
    value: Data,
    key: Data | None,
    headers: Headers,
    time: datetime | Timestamp | None,
    tombstone: bool,
    to_partition: int | None = None,
) -> tuple[common_pb.Record, int]:
    """Copy a record into its wire form, and estimate its encoded size.

    It checks the broker's limits, because one invalid record would fail its whole batch.
    """
    require_value(value, tombstone)
    value = to_bytes("value", value)
    record, size = common_pb.Record(value=to_payload(value)), len(value)
    if tombstone:
        check_type("tombstone", tombstone, bool, "True or False")
        if value:
            raise invalid("a tombstone cannot have a value")
        record = common_pb.Record(tombstone=True)
    if to_partition is not None:
        check_count("to_partition", to_partition, 0, 2047)
        record.to_partition = to_partition
    if key is not None:
        key = to_bytes("key", key)
        record.key = to_payload(key)
        size += _check_limit("key size", len(key), 64 << 10)
    count = 0
    if headers:
        check_type("headers", headers, Iterable, "a dict or a list of pairs")
        for header in headers.items() if isinstance(headers, Mapping) else headers:
            if not isinstance(header, tuple | list) or len(header) != 2:
                raise invalid("headers has an element that is not a pair: use a dict or a list of pairs")
            name, data = header
            encoded = to_bytes("header value", data)
            size += _check_limit("header key size", len(to_bytes("header key", name)), 256) + len(encoded)
            if not isinstance(name, str):
                raise invalid(f"the record's header key is {name!r}: use str")
            record.headers.append(Header(key=name, value=to_payload(encoded), null=isinstance(data, _Null)))
        count = _check_limit("header count", len(record.headers), _MAX_HEADERS)
    if time is not None:
        record.time = time if isinstance(time, Timestamp) else to_timestamp("the record's time", time)
    return record, _check_limit("size", size, _MAX_BYTES) + _FRAMING_BYTES * (1 + count)


def add_headers(record: common_pb.Record, size: int, headers: Mapping[str, bytes]) -> int | None:
    """Add to a result of `encode_record`, and return its new size, or None if there is no room."""
    count = len(record.headers) + len(headers)
    size += sum(len(name) + len(value) + _FRAMING_BYTES for name, value in headers.items())
    if count > _MAX_HEADERS or size - _FRAMING_BYTES * (1 + count) > _MAX_BYTES:
        return None
    record.headers.extend(Header(key=name, value=to_payload(value)) for name, value in headers.items())
    return size


def encode_dead_letter(
    topic: str, group: str, record: Record, attempts: int, cause: Exception | str
) -> tuple[common_pb.Record, int]:
    """Like `encode_record`. It adds headers about the failure, or logs them if there is no room."""
    if any(schema and not schema.error for schema in (record.key_schema, record.value_schema)):
        raise invalid(NO_DECODED_LETTERS)
    reason = cause if isinstance(cause, str) else f"{type(cause).__name__}: {cause}"
    values = {
        "topic": topic,
        "group": group,
        "id": record.id,
        "attempts": str(attempts),
        "error": reason.encode(errors="replace")[:_MAX_ERROR_BYTES].decode(errors="ignore"),
    }
    kept = [header for header in record.headers if not header[0].startswith(_DEAD_LETTER_PREFIX)]
    letter, size = encode_record(record.value, record.key, kept, record._wire.time, record.tombstone)
    if grown := add_headers(letter, size, {_DEAD_LETTER_PREFIX + name: text.encode() for name, text in values.items()}):
        return letter, grown
    logger.warning("a dead letter has no room for its headers: %s", values)
    return encode_record(record.value, record.key, record.headers, record._wire.time, record.tombstone)


def to_timestamp(name: str, time: datetime) -> Timestamp:
    check_type(name, time, datetime, "a datetime")
    if not 1678 <= time.year <= 2261:  # brokers store 64 bits of nanoseconds
        raise invalid(f"{name} is {time}: use 1678 to 2261")
    return Timestamp.from_datetime(time.astimezone())  # a naive time is local


def to_bytes(name: str, data: object, owner: str = "record") -> bytes:
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        try:
            return data.encode()
        except UnicodeEncodeError:
            raise invalid(f"the {owner}'s {name} is not valid Unicode: use bytes") from None
    if isinstance(data, bytearray | memoryview):
        return bytes(data)
    raise invalid(f"the {owner}'s {name} is of type {type(data).__name__}: use bytes or str")


def _check_limit(name: str, actual: int, limit: int) -> int:
    if actual <= limit:
        return actual
    message = f"the record's {name} is {actual}: the limit is {limit}"
    raise MalachiError(Code.RESOURCE_EXHAUSTED, message, reason=Reason.LIMIT_EXCEEDED)


def to_payload(data: bytes) -> Payload:
    form: Oneof[Literal["data"], bytes] = Oneof("data", data)
    return Payload(form=form)


def _bytes_of(payload: Payload | None) -> bytes | None:
    form = payload.form if payload else None
    return form.value if form and form.field == "data" else None

"""The records that are read and written, and the checks of the latter."""

import copy
import logging
import operator
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Literal, cast

from connectrpc.code import Code
from protobuf import Oneof
from protobuf.wkt import Timestamp

from ._errors import MalachiError, check_count, check_type, invalid
from .v1.common_pb import Payload, Reason
from .v1.fetch_pb import FetchedRecord, SchemaUse

Data = bytes | bytearray | memoryview | str  # not a type statement: isinstance takes it
type Headers = Mapping[str, Data] | Iterable[tuple[str, Data]]

# An upper bound on the protobuf framing of a record, and of each of its headers.
_FRAMING_BYTES = 40
# A record above one of these limits is large, and needs a topic whose limit is above the first.
_DEFAULT_BYTES, _DEFAULT_KEY_BYTES, _DEFAULT_HEADERS, _DEFAULT_HEADER_KEY_BYTES = 1 << 20, 64 << 10, 64, 256
# The most that a topic can allow.
_MAX_BYTES, _MAX_KEY_BYTES, _MAX_HEADERS = 7936 << 10, 1 << 20, 1 << 14
_KEY_TAG = 0x0A  # an encoded record without this byte has no key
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

    __slots__ = ("_encoded", "_key", "_message", "_value")
    _encoded: bytes
    _key: bytes | None
    _message: FetchedRecord | None
    _value: bytes | None

    def __init__(self, wire: FetchedRecord) -> None:
        self._wire = wire

    @property
    def _wire(self) -> FetchedRecord:
        """The fields that are not in `_key` and `_value`. `_codec` leaves them in `_encoded`."""
        if self._message is None:
            self._message = FetchedRecord.from_binary(self._encoded)
        return self._message

    @_wire.setter
    def _wire(self, wire: FetchedRecord) -> None:
        self._key = self._value = None
        self._encoded = b""
        self._message = wire

    def __getstate__(self) -> tuple[object, dict[str, object]]:
        """Return the state in the form that all versions of this package pickle and load."""
        wire = copy.copy(self._wire)
        if self._key is not None:
            wire.key = to_payload(self._key)
        if self._value is not None:
            wire.value = to_payload(self._value)
        attributes, slots = cast("tuple[object, dict[str, object]]", super().__getstate__())
        of_subclass = {name: value for name, value in slots.items() if name not in Record.__slots__}
        return attributes, {"_wire": wire, **of_subclass}

    @property
    def key(self) -> bytes | None:
        """None if the record has no key."""
        if self._key is not None or (self._message is None and _KEY_TAG not in self._encoded):
            return self._key
        return _bytes_of(self._wire.key)

    @property
    def value(self) -> bytes:
        return (_bytes_of(self._wire.value) or b"") if self._value is None else self._value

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
        return not self._value and self._wire.tombstone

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


@dataclass(slots=True)
class OutgoingRecord:
    """A record that has passed the checks of `encode_record`."""

    key: bytes | None
    value: bytes
    headers: tuple[tuple[str, bytes], ...]
    time: Timestamp | None
    tombstone: bool
    to_partition: int | None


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
) -> tuple[OutgoingRecord, int]:
    """Copy a record, and estimate its encoded size.

    It checks the limits that no topic can raise, because one invalid record would fail its whole
    batch.
    """
    require_value(value, tombstone)
    value = to_bytes("value", value)
    size = len(value)
    if tombstone:
        check_type("tombstone", tombstone, bool, "True or False")
        if value:
            raise invalid("a tombstone cannot have a value")
    if to_partition is not None:
        check_count("to_partition", to_partition, 0, 2047)
        to_partition = operator.index(to_partition)  # it can be any Integral, such as NumPy's
    if key is not None:
        key = to_bytes("key", key)
        size += _check_limit("key size", len(key), _MAX_KEY_BYTES)
    pairs: list[tuple[str, bytes]] = []
    if headers:
        check_type("headers", headers, Iterable, "a dict or a list of pairs")
        for header in headers.items() if isinstance(headers, Mapping) else headers:
            if not isinstance(header, tuple | list) or len(header) != 2:
                raise invalid("headers has an element that is not a pair: use a dict or a list of pairs")
            name, data = header
            encoded = to_bytes("header value", data)  # NULL stays itself
            size += _measure_header_key(name) + len(encoded)
            pairs.append((name, encoded))
        _check_limit("header count", len(pairs), _MAX_HEADERS)
    if time is not None and not isinstance(time, Timestamp):
        time = to_timestamp("the record's time", time)
    record = OutgoingRecord(key, value, tuple(pairs), time, tombstone, to_partition)
    return record, _check_limit("size", size, _MAX_BYTES) + _FRAMING_BYTES * (1 + len(pairs))


def _measure_header_key(name: str) -> int:
    size = len(to_bytes("header key", name))
    if not isinstance(name, str):
        raise invalid(f"the record's header key is {name!r}: use str")
    return size


def describe_excess(record: OutgoingRecord, size: int) -> str:
    """Return the first default limit that a result of `encode_record` exceeds, if any."""
    if size <= _DEFAULT_KEY_BYTES and not record.headers:
        return ""
    longest_name = max((len(name.encode()) for name, _ in record.headers), default=0)
    return (
        _describe_limit("key size", len(record.key or b""), _DEFAULT_KEY_BYTES)
        or _describe_limit("header count", len(record.headers), _DEFAULT_HEADERS)
        or _describe_limit("header key size", longest_name, _DEFAULT_HEADER_KEY_BYTES)
        or _describe_limit("size", _count_content(record, size), _DEFAULT_BYTES)
    )


def find_refusal(record: OutgoingRecord, size: int, topic_limit: int) -> MalachiError | None:
    """Return why a topic refuses a large record. A limit of 0 means that it is not known yet."""
    excess = describe_excess(record, size)
    if not excess:
        return None
    too_long = _describe_limit("size", _count_content(record, size), topic_limit or _DEFAULT_BYTES)
    if not too_long and topic_limit > _DEFAULT_BYTES:
        return None
    advice = "raise the topic's max.message.bytes or, without one, its policy's record_max_bytes"
    return _too_large(f"{too_long or excess}: {advice}")


def _count_content(record: OutgoingRecord, size: int) -> int:
    return size - _FRAMING_BYTES * (1 + len(record.headers))


def add_headers(record: OutgoingRecord, size: int, headers: Mapping[str, bytes]) -> int | None:
    """Add to a result of `encode_record`, and return its new size, or None if there is no room.

    The headers never make a record large.
    """
    is_large = bool(describe_excess(record, size))
    max_headers, max_bytes = (_MAX_HEADERS, _MAX_BYTES) if is_large else (_DEFAULT_HEADERS, _DEFAULT_BYTES)
    count = len(record.headers) + len(headers)
    pairs = [(name, to_bytes("header value", value)) for name, value in headers.items()]
    size += sum(_measure_header_key(name) + len(value) + _FRAMING_BYTES for name, value in pairs)
    if count > max_headers or size - _FRAMING_BYTES * (1 + count) > max_bytes:
        return None
    record.headers += tuple(pairs)
    return size


def encode_dead_letter(
    topic: str, group: str, record: Record, attempts: int, cause: Exception | str
) -> tuple[OutgoingRecord, int]:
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
    raise _too_large(_describe_limit(name, actual, limit))


def _describe_limit(name: str, actual: int, limit: int) -> str:
    """Return "" if the limit is not exceeded."""
    return f"the record's {name} is {actual}: the limit is {limit}" if actual > limit else ""


def _too_large(message: str) -> MalachiError:
    return MalachiError(Code.RESOURCE_EXHAUSTED, message, reason=Reason.LIMIT_EXCEEDED)


def to_payload(data: bytes) -> Payload:
    form: Oneof[Literal["data"], bytes] = Oneof("data", data)
    return Payload(form=form)


def _bytes_of(payload: Payload | None) -> bytes | None:
    form = payload.form if payload else None
    return form.value if form and form.field == "data" else None

"""Records as protobuf bytes, without a message object for each.

Building and parsing those objects would take half of a client's time. The generated code still
handles everything around the records.
"""

from dataclasses import dataclass
from functools import lru_cache
from typing import Self

from ._records import NULL, OutgoingRecord, Record
from .v1 import common_pb
from .v1.fetch_pb import FetchResponse
from .v1.group_pb import Assignment, PollResponse
from .v1.produce_pb import ProduceRequest

# The tags of the length-delimited fields 1 to 4.
_FIELD_1, _FIELD_2, _FIELD_3, _FIELD_4 = b"\x0a", b"\x12", b"\x1a", b"\x22"
_HEADER_IS_NULL, _IS_TOMBSTONE, _TO_PARTITION = b"\x18\x01", b"\x30\x01", b"\x40"
_TAG_1, _TAG_2 = _FIELD_1[0], _FIELD_2[0]
_TRUNCATED = "the message is truncated"
_VARINT, _FIXED_64, _DELIMITED, _FIXED_32 = 0, 1, 2, 5


def _encode_varint(n: int) -> bytes:
    if n < 0x80:
        return n.to_bytes()
    if n < 0x4000:
        return bytes((n & 0x7F | 0x80, n >> 7))
    return (n & 0x7F | 0x80).to_bytes() + _encode_varint(n >> 7)


def _encode_field(tag: bytes, content: bytes) -> bytes:
    return _begin_field(tag, len(content)) + content


@lru_cache(maxsize=4096)
def _begin_field(tag: bytes, size: int) -> bytes:
    return tag + _encode_varint(size)


@lru_cache(maxsize=4096)
def _begin_payload(tag: bytes, size: int) -> bytes:
    """Return the bytes that precede the data in a field whose value is `Payload(data=...)`."""
    inner = _FIELD_1 + _encode_varint(size)
    return tag + _encode_varint(len(inner) + size) + inner


def _encode_header(name: str, value: bytes) -> bytes:
    key = _encode_field(_FIELD_1, name.encode()) if name else b""
    null = _HEADER_IS_NULL if isinstance(value, type(NULL)) else b""
    return _encode_field(_FIELD_3, key + _begin_payload(_FIELD_2, len(value)) + value + null)


def encode_outgoing(record: OutgoingRecord) -> bytes:
    """Return the encoding of a `malachi.v1.Record`."""
    key, value = record.key, record.value
    parts = [] if key is None else [_begin_payload(_FIELD_1, len(key)), key]
    if record.tombstone:
        parts.append(_IS_TOMBSTONE)
    else:
        parts += (_begin_payload(_FIELD_2, len(value)), value)
    for name, value in record.headers:
        parts.append(_encode_header(name, value))
    if record.time is not None:
        parts.append(_encode_field(_FIELD_4, record.time.to_binary()))
    if record.to_partition is not None:
        parts += (_TO_PARTITION, _encode_varint(record.to_partition))
    return b"".join(parts)


def to_message(record: OutgoingRecord) -> common_pb.Record:
    return common_pb.Record.from_binary(encode_outgoing(record))


@dataclass(slots=True)
class ProduceBatch:
    """A `ProduceRequest`, whose records are kept beside its message."""

    message: ProduceRequest
    records: list[OutgoingRecord]

    def to_binary(self) -> bytes:
        parts = [self.message.to_binary()]  # fields may come in any order
        for record in self.records:
            encoded = encode_outgoing(record)
            parts += (_begin_field(_FIELD_2, len(encoded)), encoded)
        return b"".join(parts)


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return a number, and the position after it."""
    first = data[at]
    if first < 0x80:
        return first, at + 1
    n = first & 0x7F
    for shift in range(7, 70, 7):
        at += 1
        n |= (data[at] & 0x7F) << shift
        if data[at] < 0x80:
            return n, at + 1
    raise ValueError("a varint is too long")


def _split_fields(data: bytes, tag: bytes) -> tuple[list[bytes], bytes]:
    """Return the contents of the fields with a length-delimited tag, and the other fields."""
    contents: list[bytes] = []
    others: list[bytes] = []
    at, wanted = 0, tag[0]
    try:
        while at < len(data):
            start = at
            found, at = _read_varint(data, at)
            kind = found & 7
            if kind == _DELIMITED:
                size, at = _read_varint(data, at)
            elif kind == _VARINT:
                size, at = 0, _read_varint(data, at)[1]
            elif kind in (_FIXED_64, _FIXED_32):
                size = 8 if kind == _FIXED_64 else 4
            else:
                raise ValueError(f"a field has the wire type {kind}")
            at += size
            if found == wanted:
                contents.append(data[at - size : at])
            else:
                others.append(data[start:at])
    except IndexError:
        at = len(data) + 1
    if at > len(data):
        raise ValueError(_TRUNCATED)
    return contents, b"".join(others)


def _decode_records(page: bytes) -> tuple[list[Record], int]:
    """Decode the records at the start of a page, and return the position after them.

    This loop is most of a consumer's time, so it calls no function for the usual sizes. It decodes
    a key and a value that are `data`, which brokers send first. The rest is decoded on demand.
    """
    records: list[Record] = []
    at, size, new_record = 0, len(page), Record.__new__
    try:
        while at < size and page[at] == _TAG_1:
            if (length := page[at + 1]) < 0x80:
                at += 2
            elif (high := page[at + 2]) < 0x80:
                length, at = length & 0x7F | high << 7, at + 3
            else:
                length, at = _read_varint(page, at + 1)
            end = at + length
            record = new_record(Record)
            record._key = record._value = record._message = None
            if end - at > 4 and page[at] == _TAG_1:
                outer = page[at + 1]
                if outer < 0x80 and page[at + 2] == _TAG_1 and page[at + 3] == outer - 2:
                    record._key, at = page[at + 4 : at + 2 + outer], at + 2 + outer
                else:
                    record._key, at = _read_payload(page, at)
            if end - at > 4 and page[at] == _TAG_2:
                low, high = page[at + 1], page[at + 2]
                if low < 0x80 and high == _TAG_1 and page[at + 3] == low - 2:
                    record._value, at = page[at + 4 : at + 2 + low], at + 2 + low
                elif (
                    high < 0x80 <= low
                    and page[at + 3] == _TAG_1
                    and page[at + 4] >= 0x80 > page[at + 5]
                    and (page[at + 4] & 0x7F | page[at + 5] << 7) == (outer := low & 0x7F | high << 7) - 3
                ):
                    record._value, at = page[at + 6 : at + 3 + outer], at + 3 + outer
                else:
                    record._value, at = _read_payload(page, at)
            if not at <= end <= size:
                raise ValueError(_TRUNCATED)
            record._encoded, at = page[at:end], end
            records.append(record)
    except IndexError:
        raise ValueError(_TRUNCATED) from None
    return records, at


def _read_payload(data: bytes, at: int) -> tuple[bytes | None, int]:
    """Read a field whose value is `Payload(data=...)`. For another payload, return None and at."""
    size, start = _read_varint(data, at + 1)
    end = start + size
    if size < 2 or data[start] != _TAG_1:
        return None, at
    size, start = _read_varint(data, start + 1)
    return (data[start:end], end) if start + size == end else (None, at)


@dataclass(slots=True)
class FetchedPage:
    """A `FetchResponse`, whose records are kept beside its message."""

    message: FetchResponse
    records: list[Record]

    @classmethod
    def from_binary(cls, data: bytes) -> Self:
        records, end = _decode_records(data)
        message = FetchResponse.from_binary(data[end:])
        records += map(Record, message.records)  # fields may come in any order
        message.records.clear()
        return cls(message, records)


@dataclass(slots=True)
class PolledPage:
    """A `PollResponse`, whose page is kept beside its message."""

    message: PollResponse
    page: FetchedPage | None

    @classmethod
    def from_binary(cls, data: bytes) -> Self:
        pages, others = _split_fields(data, _FIELD_2)
        return cls(PollResponse.from_binary(others), FetchedPage.from_binary(b"".join(pages)) if pages else None)

    @property
    def assignment(self) -> Assignment | None:
        return self.message.assignment

    @property
    def alive_ms(self) -> int:
        return self.message.alive_ms

"""Filters, and their evaluation for brokers that ignore them."""

import math
from collections.abc import Iterable, Mapping
from datetime import datetime

from ._errors import check_type, invalid
from ._records import Data, Record, to_bytes, to_payload, to_timestamp
from .v1 import fetch_pb
from .v1.common_pb import Header, Payload


class Filter:
    """Selects records on the broker. All given conditions must match. Strings mean their UTF-8.

    Args:
        key: The whole key. The broker reads only the ranges that can hold it.
        key_prefix: The start of the key. Records without a key never match.
        headers: Up to 16 headers that the record must have. A value of None matches any value.
        contains: A substring of the value.
        time_from: The earliest producer timestamp, inclusive. A naive time is local.
        time_until: The latest producer timestamp, exclusive.
    """

    def __init__(
        self,
        *,
        key: Data | None = None,
        key_prefix: Data | None = None,
        headers: Mapping[str, Data | None] | Iterable[tuple[str, Data | None]] = (),
        contains: Data | None = None,
        time_from: datetime | None = None,
        time_until: datetime | None = None,
    ) -> None:
        self._key = _optional_bytes("key", key)
        self._prefix = _optional_bytes("key_prefix", key_prefix)
        self._contains = _optional_bytes("contains", contains)
        self._has_warned = False  # about records that a search could not decode
        self._headers: list[tuple[str, bytes | None]] = []
        check_type("headers", headers, Iterable, "a dict or a list of pairs")
        for header in headers.items() if isinstance(headers, Mapping) else headers:
            if not isinstance(header, tuple | list) or len(header) != 2:
                raise invalid("headers has an element that is not a pair: use a dict or a list of pairs")
            check_type("the filter's header key", header[0], str, "str")
            self._headers.append((header[0], _optional_bytes("header value", header[1])))
        self._wire = wire = fetch_pb.Filter(
            key=_optional_payload(self._key),
            key_prefix=_optional_payload(self._prefix),
            headers=[Header(key=name, value=_optional_payload(value)) for name, value in self._headers],
            contains=_optional_payload(self._contains),
            time_from=None if time_from is None else to_timestamp("time_from", time_from),
            time_until=None if time_until is None else to_timestamp("time_until", time_until),
        )
        self._from = wire.time_from.to_nanos() if wire.time_from else -math.inf
        self._until = wire.time_until.to_nanos() if wire.time_until else math.inf
        if self._from > self._until:
            raise invalid("time_until is before time_from: swap the two times")

    def _matches(self, record: Record) -> bool:
        """Select the same records as internal/core/filter does on brokers."""
        key, time = record.key, record._wire.time  # record.time is rounded
        return (
            (self._key is None or key == self._key)
            and (self._prefix is None or (key is not None and key.startswith(self._prefix)))
            and all(any(k == name and want in (None, v) for k, v in record.headers) for name, want in self._headers)
            and (self._contains is None or self._contains in record.value)
            and self._from <= (time.to_nanos() if time else 0) < self._until
        )


def filter_by_key(key: Data) -> Filter:
    """Refuse None, which would match every record."""
    return Filter(key=to_bytes("key", key))


def _optional_bytes(name: str, data: Data | None) -> bytes | None:
    return None if data is None else to_bytes(name, data, "filter")


def _optional_payload(data: bytes | None) -> Payload | None:
    return None if data is None else to_payload(data)

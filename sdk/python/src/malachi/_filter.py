"""Filters, which brokers apply."""

from collections.abc import Iterable, Mapping
from datetime import datetime

from ._errors import check_type, invalid
from ._records import Data, to_bytes, to_payload, to_timestamp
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
        self._has_warned = False  # about records that a search could not decode
        pairs: list[Header] = []
        check_type("headers", headers, Iterable, "a dict or a list of pairs")
        for header in headers.items() if isinstance(headers, Mapping) else headers:
            if not isinstance(header, tuple | list) or len(header) != 2:
                raise invalid("headers has an element that is not a pair: use a dict or a list of pairs")
            check_type("the filter's header key", header[0], str, "str")
            pairs.append(Header(key=header[0], value=_optional_payload("header value", header[1])))
        self._wire = wire = fetch_pb.Filter(
            key=_optional_payload("key", key),
            key_prefix=_optional_payload("key_prefix", key_prefix),
            headers=pairs,
            contains=_optional_payload("contains", contains),
            time_from=None if time_from is None else to_timestamp("time_from", time_from),
            time_until=None if time_until is None else to_timestamp("time_until", time_until),
        )
        if wire.time_from and wire.time_until and wire.time_from.to_nanos() > wire.time_until.to_nanos():
            raise invalid("time_until is before time_from: swap the two times")


def filter_by_key(key: Data) -> Filter:
    """Refuse None, which would match every record."""
    return Filter(key=to_bytes("key", key))


def _optional_payload(name: str, data: Data | None) -> Payload | None:
    return None if data is None else to_payload(to_bytes(name, data, "filter"))

"""The direct codec agrees with the generated code."""

import copy
import pickle
import random
from numbers import Integral
from typing import cast

import pytest
from protobuf.wkt import Timestamp

from malachi import NULL, Record
from malachi._codec import FetchedPage, PolledPage, ProduceBatch, to_message
from malachi._records import encode_record, to_payload
from malachi.v1 import common_pb
from malachi.v1.common_pb import Header, Payload
from malachi.v1.fetch_pb import FetchedRecord, FetchResponse, RecordSpan
from malachi.v1.group_pb import PollResponse
from malachi.v1.produce_pb import ProduceRequest

# Each length prefix grows by a byte near one of these sizes.
SIZES = [0, 1, 124, 125, 126, 127, 128, 16_380, 16_381, 16_383, 16_384, 1 << 21]


def describe(record: Record) -> tuple[object, ...]:
    nulls = [value is NULL for _, value in record.headers]
    return record.key, record.value, record.headers, nulls, record.time, record.id, record.tombstone, record.partition


@pytest.mark.parametrize("size", SIZES)
def test_records_are_written_as_by_the_generated_code(size: int) -> None:
    data, time = random.Random(size).randbytes(size), Timestamp(seconds=-1, nanos=5)
    key, headers = data[: 1 << 20], [("é", data), ("", b""), ("null", NULL)]
    records = [
        encode_record(data, None, (), None, False),
        encode_record(data, key, headers, time, False, 2047),
        encode_record(b"", b"", (), Timestamp(), True, 0),
    ]
    wire_headers = [Header(key=name, value=to_payload(value), null=value is NULL) for name, value in headers]
    want = [
        common_pb.Record(value=to_payload(data)),
        common_pb.Record(
            key=to_payload(key), value=to_payload(data), headers=wire_headers, time=time, to_partition=2047
        ),
        common_pb.Record(key=to_payload(b""), time=Timestamp(), tombstone=True, to_partition=0),
    ]
    batch = ProduceBatch(ProduceRequest(topic="t", sequence=7), [record for record, _ in records])
    assert ProduceRequest.from_binary(batch.to_binary()) == ProduceRequest(topic="t", sequence=7, records=want)


def build_page(size: int) -> FetchResponse:
    data = to_payload(random.Random(size).randbytes(size))
    records = [
        FetchedRecord(key=data, value=data, id="a", time=Timestamp(seconds=10), partition=0),
        FetchedRecord(value=data, headers=[Header(key="h", value=data), Header(key="n", null=True)]),
        FetchedRecord(key=data, tombstone=True),
        FetchedRecord(key=Payload(), value=data),
        FetchedRecord(key=Payload.from_json('{"text": "k"}'), value=data),
        FetchedRecord(),
    ]
    return FetchResponse(records=records, cursor="c", at_tail=False, spans=[RecordSpan(offset=1 << 62, records=6)])


@pytest.mark.parametrize("size", SIZES)
def test_records_are_read_as_by_the_generated_code(size: int) -> None:
    page = build_page(size)
    polled = PolledPage.from_binary(PollResponse(member="m", page=page, alive_ms=5).to_binary())
    assert polled.page
    assert [describe(record) for record in polled.page.records] == [describe(Record(r)) for r in page.records]
    page.records.clear()
    assert (polled.message, polled.page.message) == (PollResponse(member="m", alive_ms=5), page)


def test_fields_can_come_in_any_order_and_be_unknown() -> None:
    fields = [FetchedRecord(id="a"), FetchedRecord(value=to_payload(b"v")), FetchedRecord(key=to_payload(b"k"))]
    record = b"".join(field.to_binary() for field in fields)
    unknown = b"\xf9\x01" + bytes(8) + b"\xfd\x01" + bytes(4)
    page = FetchedPage.from_binary(unknown + b"\x0a" + len(record).to_bytes() + record)
    assert [(r.key, r.value, r.id) for r in page.records] == [(b"k", b"v", "a")]


def test_a_truncated_page_is_refused_as_by_the_generated_code() -> None:
    data = build_page(200).to_binary()
    for end in range(len(data)):
        try:
            FetchResponse.from_binary(data[:end])
        except ValueError, EOFError:
            with pytest.raises((ValueError, EOFError)):
                FetchedPage.from_binary(data[:end])


def test_a_record_can_be_copied_and_pickled() -> None:
    record = FetchedPage.from_binary(build_page(3).to_binary()).records[0]
    copies = [pickle.loads(pickle.dumps(record)), copy.deepcopy(record)]
    assert [describe(other) for other in copies] == [describe(record)] * 2


def test_pickles_are_those_of_version_0_7_0() -> None:
    released = (
        b"\x80\x04\x95m\x00\x00\x00\x00\x00\x00\x00\x8c\x10malachi._records\x94\x8c\x06Record\x94\x93\x94)\x81\x94N}"
        b"\x94\x8c\x05_wire\x94\x8c\x13malachi.v1.fetch_pb\x94\x8c\rFetchedRecord\x94\x93\x94)\x81\x94C\r\n\x03\n\x01k"
        b"\x12\x03\n\x01v2\x01a\x94bs\x86\x94b."
    )
    page = FetchResponse(records=[FetchedRecord(key=to_payload(b"k"), value=to_payload(b"v"), id="a")])
    record = FetchedPage.from_binary(page.to_binary()).records[0]
    assert pickle.dumps(record, 4) == released
    assert describe(pickle.loads(released)) == describe(record)


def test_a_partition_can_be_any_integral() -> None:
    class Two:
        def __index__(self) -> int:
            return 2

        def __le__(self, other: int) -> bool:
            return other >= 2

        def __ge__(self, other: int) -> bool:
            return other <= 2

    Integral.register(Two)
    record, _ = encode_record(b"", None, (), None, False, cast("int", Two()))
    assert to_message(record).to_partition == 2

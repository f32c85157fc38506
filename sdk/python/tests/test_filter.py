import asyncio
from datetime import UTC, datetime
from typing import Any

import pytest
from fake import FakeBroker, Refusal, Serve
from protobuf import Message
from protobuf.wkt import Timestamp

from malachi import AsyncClient, Client, Consumer, Filter, Gap, GroupConsumer, MalachiError, SchemaUse
from malachi._records import to_payload as data
from malachi.v1 import fetch_pb
from malachi.v1.common_pb import Header
from malachi.v1.fetch_pb import (
    DecodeReport,
    FetchedRecord,
    FetchRequest,
    FetchResponse,
    GetCursorResponse,
    ReadLastRequest,
    ReadLastResponse,
)
from malachi.v1.produce_pb import GetRoutesResponse

SECOND = datetime.fromtimestamp(1, UTC)
LOST = ReadLastResponse(gaps=[Gap(kind=Gap.Kind.LOST, range="r")], scanned_bytes=1)


def keyed(key: bytes, name: str) -> FetchedRecord:
    return FetchedRecord(key=data(key), id=name)


def serve_pages(serve: Serve, *pages: FetchResponse | ReadLastResponse) -> FakeBroker:
    """Give the pages in turn, and then fail."""
    rest, failure = iter(pages), Refusal("internal")
    fixed: dict[str, Message[Any]] = {
        "GetCursor": GetCursorResponse(cursor="0"),
        "GetRoutes": GetRoutesResponse(level=23),
    }
    return serve(lambda call: fixed[call.method] if call.method in fixed else next(rest, failure))


def test_every_condition_of_a_filter_reaches_the_broker(serve: Serve) -> None:
    headers = {"h": None, "i": ""}
    selection = Filter(key="", key_prefix=b"p", contains="c", headers=headers, time_from=SECOND, time_until=SECOND)
    broker = serve_pages(serve, FetchResponse(cursor="0", at_tail=True))
    with Client(broker.url) as client:
        assert not list(Consumer(client, "t", filter=selection, exit_at_end=True))
    assert FetchRequest.from_binary(broker.calls[-1].body).filter == fetch_pb.Filter(
        key=data(b""),
        key_prefix=data(b"p"),
        contains=data(b"c"),
        headers=[Header(key="h"), Header(key="i", value=data(b""))],
        time_from=Timestamp(seconds=1),
        time_until=Timestamp(seconds=1),
    )


def test_a_page_without_a_match_advances_the_cursor(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("malachi._consumer.backoff", lambda _: pytest.fail("it backed off"))
    broker = serve_pages(
        serve,
        FetchResponse(cursor="1", scanned_bytes=1),
        FetchResponse(cursor="2", scanned_bytes=1),
        FetchResponse(cursor="3", scanned_bytes=1, records=[keyed(b"k", "b")]),
        FetchResponse(cursor="3", scanned_bytes=0, at_tail=True),
    )
    with Client(broker.url) as client:
        assert [(p.cursor, len(p.records)) for p in client.history("t", "k").pages()] == [("1", 0), ("2", 0), ("3", 1)]
    requests = [FetchRequest.from_binary(call.body) for call in broker.calls if call.method == "Fetch"]
    assert [request.cursor for request in requests] == ["0", "1", "2", "3"]
    assert all(request.end and request.filter and request.filter.key == data(b"k") for request in requests)


def test_get_continues_backwards(serve: Serve) -> None:
    broker = serve_pages(
        serve,
        ReadLastResponse(start_cursor="3", has_older=True, scanned_bytes=0),
        ReadLastResponse(has_older=True, records=[keyed(b"k", "b")]),
        ReadLastResponse(),
    )
    with Client(broker.url) as client:
        record = client.get("t", "k")
        assert record
        assert (record.id, client.get("t", "k")) == ("b", None)
    assert [call.method for call in broker.calls] == ["GetRoutes"] + 3 * ["ReadLast"]
    requests = [ReadLastRequest.from_binary(call.body) for call in broker.calls[1:]]
    assert [(request.before, request.count) for request in requests] == [("", 1), ("3", 1), ("", 1)]
    assert all(request.filter and request.filter.key == data(b"k") for request in requests)


@pytest.mark.parametrize(("pages", "message"), [(1, "internal"), (2, "no progress")])
def test_an_incomplete_lookup_is_an_error(serve: Serve, pages: int, message: str) -> None:
    broker = serve_pages(serve, *pages * [ReadLastResponse(start_cursor="1", has_older=True, scanned_bytes=1)])
    with Client(broker.url) as client, pytest.raises(MalachiError, match=message):
        client.get("t", "k")


def test_get_reports_lost_records(serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        gaps: asyncio.Queue[Gap] = asyncio.Queue()
        async with AsyncClient(serve_pages(serve, LOST, LOST, LOST).url) as client:
            await client.get("t", "k")
            await client.get("t", "k", on_gap=gaps.put)
            with pytest.raises(MalachiError, match="DATA_LOST"):
                await client.get("t", "k", fail_on_gap=True)
        assert gaps.get_nowait().range == "r"

    asyncio.run(main())
    assert caplog.messages.count("skipping lost records in range r") == 1


def test_get_reports_a_trimmed_partition(serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    trimmed = ReadLastResponse(gaps=[Gap(kind=Gap.Kind.TRIMMED, range="r")], scanned_bytes=1)
    with Client(serve_pages(serve, trimmed, trimmed).url) as client:
        client.get("t", "k")
        with pytest.raises(MalachiError, match="DATA_TRIMMED"):
            client.get("t", "k", fail_on_gap=True)
    assert caplog.messages.count("a newer record of the key may have been trimmed from range r") == 1


def test_missed_tombstones_need_a_handler(serve: Serve) -> None:
    missed = FetchResponse(cursor="1", at_tail=True, gaps=[Gap(kind=Gap.Kind.COMPACTED, range="r")])
    end = FetchResponse(cursor="1", at_tail=True)
    with Client(serve_pages(serve, missed, end).url) as client:
        consumer = Consumer(client, "t", exit_at_end=True)
        with pytest.raises(MalachiError, match="DATA_TRIMMED"):
            list(consumer)
        assert consumer.cursor == "0"
    gaps: list[Gap] = []
    with Client(serve_pages(serve, missed, end).url) as client:
        list(Consumer(client, "t", exit_at_end=True, on_gap=gaps.append))
    assert len(gaps) == 1


def test_bad_keys_and_filters_are_refused(serve: Serve) -> None:
    with Client(serve_pages(serve).url) as client:
        calls: list[tuple[Any, dict[str, Any]]] = [
            (client.get, {"topic": "t", "key": None}),
            (client.history, {"topic": "t", "key": None}),
            (Consumer, {"client": client, "topic": "t", "filter": {"key": "k"}}),
            (Filter, {"key": 1}),
            (Filter, {"headers": ["id"]}),
            (Filter, {"time_from": "today"}),
            (Filter, {"time_from": SECOND, "time_until": SECOND.replace(second=0)}),
        ]
        for function, arguments in calls:
            with pytest.raises(MalachiError, match="INVALID_ARGUMENT"):
                function(**arguments)


def test_decode_gives_each_record_its_schemas(serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    records = [FetchedRecord(key=data(b"k"), value_schema=SchemaUse(id=8, type="AVRO"))]
    report = DecodeReport(failed=1, reason="unknown")
    broker = serve_pages(
        serve,
        ReadLastResponse(records=records, scanned_bytes=1, decoding=DecodeReport()),
        FetchResponse(records=records, scanned_bytes=1, decoding=report, cursor="1"),
    )
    with Client(broker.url) as client:
        record = client.get("t", "k", decode=True)
        assert record
        assert (record.key_schema, record.value_schema) == (None, SchemaUse(id=8, type="AVRO"))
        consumer = iter(Consumer(client, "t", decode=True, filter=Filter(contains="x")))
        assert next(consumer).value_schema == record.value_schema
        with pytest.raises(MalachiError, match="needs the stored bytes"):
            GroupConsumer(client, "t", "g", decode=True).handle(print, dead_letter_topic="d")
    bodies = {call.method: call.body for call in broker.calls}
    assert ReadLastRequest.from_binary(bodies["ReadLast"]).decode
    assert FetchRequest.from_binary(bodies["Fetch"]).decode
    assert "can miss records that cannot be decoded: unknown" in caplog.text

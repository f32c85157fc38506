"""Requests and handlers that run at the same time."""

import asyncio
import contextlib
import threading
from collections import defaultdict
from typing import Any

import pytest
from fake import Call, Refusal, Serve, with_level
from fake_group import FakeGroup
from protobuf import Message

from malachi import AsyncClient, AsyncGroupConsumer, Client, Consumer, GroupConsumer, Producer, Record, _connection
from malachi.v1.access_pb import WhoAmIResponse
from malachi.v1.common_pb import ErrorDetail, Reason
from malachi.v1.fetch_pb import FetchedRecord, FetchRequest, FetchResponse, GetCursorResponse, RecordSpan
from malachi.v1.group_pb import PollRequest, PollResponse
from malachi.v1.produce_pb import GetRoutesResponse, ProduceRequest, ProduceResponse, ProduceResult

PATIENCE = 30


def test_full_batches_overlap(serve: Serve) -> None:
    queued, overlapped, after = threading.Event(), threading.Event(), dict[int, int]()

    def handle(call: Call) -> Message[Any]:
        if call.method != "Produce":
            queued.wait(PATIENCE)
            return GetRoutesResponse(level=23)
        request = ProduceRequest.from_binary(call.body)
        after[request.sequence] = request.after_sequence
        if request.sequence == 3:
            overlapped.set()
        if request.sequence == 2:
            overlapped.wait(PATIENCE)
        return ProduceResponse(results=[ProduceResult(record_count=1)])

    broker = serve(handle)
    with Client(broker.url, request_timeout=600) as client, Producer(client, "t", max_batch_bytes=1) as producer:
        for value in "abcd":
            producer.enqueue(value)
        queued.set()
    assert after == {1: 0, 2: 0, 3: 2, 4: 0}
    assert len(broker.calls) == 5


def test_a_batch_out_of_turn_is_resent_silently(
    serve: Serve, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_connection, "_QUIET_RETRY_SECONDS", 0)
    queued, refusals = threading.Event(), [Refusal("failed_precondition", ErrorDetail(reason=Reason.CONFLICT))]

    def handle(call: Call) -> Message[Any] | Refusal:
        if call.method != "Produce":
            queued.wait(PATIENCE)
            return GetRoutesResponse(level=23)
        if refusals and ProduceRequest.from_binary(call.body).sequence == 3:
            return refusals.pop()
        return ProduceResponse(results=[ProduceResult(record_count=1)])

    with Client(serve(handle).url, request_timeout=600) as client, Producer(client, "t", max_batch_bytes=1) as producer:
        for value in "abcd":
            producer.enqueue(value)
        queued.set()
    assert not refusals
    assert not caplog.messages


@pytest.mark.parametrize(("fails", "want"), [(False, ("0234578916", 10)), (True, ("02345789", 1))])
def test_a_slow_record_delays_only_its_key_and_the_commit(serve: Serve, fails: bool, want: tuple[str, int]) -> None:
    group, finished, last = FakeGroup(10), list[str](), threading.Event()

    def handler(record: Record) -> None:
        if record.id == "1" and last.wait(PATIENCE) and fails:
            raise RuntimeError
        finished.append(record.id)
        if record.id == "9":
            last.set()

    with Client(serve(group).url) as client, pytest.raises(RuntimeError) if fails else contextlib.nullcontext():
        GroupConsumer(client, "t", "g", exit_at_end=True).handle(handler, concurrency=2, max_attempts=1)
    assert ("".join(finished), group.committed) == want


def test_concurrent_retries_keep_the_order_and_name_the_failed_record(
    serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    calls = list[str]()

    def handler(record: Record) -> None:
        if record.id in "16":  # they have one key
            calls.append(record.id)
            if len(calls) != 3:
                raise RuntimeError

    with Client(serve(FakeGroup(10)).url) as client, pytest.raises(RuntimeError):
        GroupConsumer(client, "t", "g", exit_at_end=True).handle(handler, concurrency=2, min_backoff=0.001)
    assert "".join(calls) == "111666"
    assert "record 6 of topic t failed 3 times" in caplog.text


def test_concurrent_handlers_reuse_their_threads(serve: Serve) -> None:
    threads = set[threading.Thread]()
    with Client(serve(FakeGroup(10)).url) as client:
        member = GroupConsumer(client, "t", "g", exit_at_end=True)
        member.handle(lambda _: threads.add(threading.current_thread()), concurrency=2)
    assert len(threads) <= 2
    for thread in threads:
        thread.join(PATIENCE)
        assert not thread.is_alive()


def test_canceling_handle_cancels_its_concurrent_handlers(serve: Serve) -> None:
    group = FakeGroup(10)

    async def main() -> None:
        async def handler(record: Record) -> None:
            if record.id == "4":
                handling.cancel()
            if record.id in "24":
                await asyncio.Event().wait()

        async with AsyncClient(serve(group).url) as client:
            handling = asyncio.create_task(AsyncGroupConsumer(client, "t", "g").handle(handler, concurrency=2))
            with pytest.raises(asyncio.CancelledError):
                await handling

    asyncio.run(main())
    assert (group.committed, group.joined) == (2, False)


def test_a_member_fetches_ahead_without_committing(serve: Serve) -> None:
    group, polled, cursors = FakeGroup(10), defaultdict[str, threading.Event](threading.Event), list[str]()
    ahead = polled["4"]

    def handle(call: Call) -> Message[Any]:
        response = group(call)
        if call.method == "Poll":
            cursors.append(PollRequest.from_binary(call.body).cursor)
            polled[cursors[-1]].set()
        return response

    with Client(serve(handle).url) as client:
        for offset, record in enumerate(GroupConsumer(client, "t", "g", exit_at_end=True, max_records=4)):
            assert ahead.wait(PATIENCE)
            assert group.committed <= offset == int(record.id)
    assert (cursors, group.committed) == (["", "0", "4", "8", "10"], 10)


def test_a_consumer_fetches_ahead_without_moving_its_cursor(serve: Serve) -> None:
    fetches = threading.Semaphore(0)

    def handle(call: Call) -> Message[Any]:
        if call.method != "Fetch":
            return GetCursorResponse(cursor="0")
        fetches.release()
        cursor = FetchRequest.from_binary(call.body).cursor
        return FetchResponse(cursor=str(int(cursor) + 1), records=[FetchedRecord(id=cursor)])

    with Client(serve(with_level(handle)).url) as client:
        consumer = Consumer(client, "t", max_records=1)
        for offset, record in zip("012", consumer, strict=False):
            assert all(fetches.acquire(timeout=PATIENCE) for _ in range(2 if offset == "0" else 1))
            assert consumer.cursor == record.id == offset


@pytest.mark.parametrize("reachable", [True, False])
def test_a_consumer_follows_its_pages_only_to_a_broker_that_responds(serve: Serve, reachable: bool) -> None:
    seeds: set[int] = set()

    def handle(call: Call) -> Message[Any]:
        if call.method != "Fetch":
            return (
                GetCursorResponse(cursor="c", servers=[other.url]) if call.method == "GetCursor" else WhoAmIResponse()
            )
        seeds.add(FetchRequest.from_binary(call.body).hint_seed)
        return FetchResponse(cursor="c", server=other.url, records=[FetchedRecord()])

    other = serve(handle if reachable else lambda _: Refusal("unavailable"))
    with Client(serve(with_level(handle)).url) as client:
        for _ in range(2):
            for _ in zip(range(4), Consumer(client, "t"), strict=False):
                for thread in threading.enumerate():
                    if thread.name == "malachi-probe":
                        thread.join()
    assert any(call.method == "Fetch" for call in other.calls) == reachable
    assert len(seeds) == 2


@pytest.mark.parametrize("reachable", [True, False])
def test_a_member_follows_its_pages_only_to_a_broker_that_responds(serve: Serve, reachable: bool) -> None:
    def handle(call: Call) -> Message[Any]:
        if call.method != "Poll":
            return GetRoutesResponse(servers=[other.url], level=23) if call.method == "GetRoutes" else WhoAmIResponse()
        page = FetchResponse(cursor="c", server=other.url, records=[FetchedRecord()], spans=[RecordSpan(records=1)])
        return PollResponse(member="m", alive_ms=600_000, page=page)

    other = serve(handle if reachable else lambda _: Refusal("unavailable"))
    with Client(serve(handle).url) as client, GroupConsumer(client, "t", "g") as member:
        for _ in zip(range(4), member, strict=False):
            for thread in threading.enumerate():
                if thread.name == "malachi-probe":
                    thread.join()
    assert other.calls[0].method == "WhoAmI"
    assert any(call.method == "Poll" for call in other.calls) == reachable

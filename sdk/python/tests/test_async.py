import asyncio
import itertools
import threading
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from fake import Call, Refusal, Serve
from fake_group import FakeGroup
from protobuf.wkt import Empty
from test_producer import acknowledge, sent, with_routes

from malachi import (
    AsyncClient,
    AsyncConsumer,
    AsyncGroupConsumer,
    AsyncProducer,
    Client,
    MalachiError,
    Reason,
    Record,
    _runtime,
)
from malachi.v1.admin_pb import ListTopicsRequest
from malachi.v1.common_pb import ErrorDetail


def test_concurrent_calls_share_one_call_of_the_credential_function(serve: Serve) -> None:
    broker, tokens = serve(lambda _: Empty()), itertools.count()

    async def credential() -> str:
        return str(next(tokens))

    async def main() -> None:
        async with AsyncClient(broker.url, credential=credential) as client:
            await asyncio.gather(*(client.admin.list_topics(ListTopicsRequest()) for _ in range(3)))

    asyncio.run(main())
    assert [call.authorization for call in broker.calls] == ["Bearer 0"] * 3


def test_the_two_interfaces_cannot_be_mixed() -> None:
    with pytest.raises(MalachiError, match="client is of type Client: use AsyncClient"):
        AsyncProducer(Client("http://127.0.0.1:1"), "t")


def test_a_second_event_loop_is_refused_until_the_first_has_finished(serve: Serve) -> None:
    client = AsyncClient(serve(group := FakeGroup(3)).url)
    producer, member = AsyncProducer(client, "t"), AsyncGroupConsumer(client, "t", "g", exit_at_end=True)

    async def intrude() -> None:
        for call in (
            producer.enqueue("refused"),
            producer.send("refused"),
            producer.flush(),
            producer.close(),
            anext(aiter(member)),
            member.handle(print),
            member.commit(),
            member.close(),
            anext(aiter(AsyncConsumer(client, "t"))),
            client.admin.list_topics(ListTopicsRequest()),
        ):
            with pytest.raises(MalachiError, match=r"another event loop.*its own client"):
                await call

    with asyncio.Runner() as first:
        first.run(producer.send("a"))
        first.run(asyncio.to_thread(asyncio.run, intrude()))
        first.run(producer.enqueue("b"))
        asyncio.run(intrude())  # the first loop has stopped, with a record in its buffer
        first.run(producer.flush())
        asyncio.run(member.handle(lambda record: producer.send(record.id)))
    assert b"".join(record.value for record in group.produced) == b"ab012"


def test_a_loop_that_was_closed_with_unflushed_records_is_named(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    producer = AsyncProducer(AsyncClient(serve(FakeGroup(0)).url), "t")
    with asyncio.Runner() as first, monkeypatch.context() as patch:
        first.run(producer.enqueue("a"))
        patch.setattr(first.get_loop(), "is_closed", lambda: True)  # a real close would leak its task
        with pytest.raises(MalachiError, match="closed with unflushed records, which may be lost"):
            asyncio.run(producer.flush())


def test_the_failure_of_a_canceled_send_fails_every_waiting_flush(serve: Serve) -> None:
    arrived, gate = threading.Event(), threading.Event()

    def refuse(_: Call) -> Refusal:
        arrived.set()
        gate.wait(60)
        return Refusal("not_found")

    async def main() -> None:
        async with AsyncClient(serve(with_routes(refuse)).url) as client, AsyncProducer(client, "t") as producer:

            async def flush() -> None:
                with pytest.raises(MalachiError, match="not_found"):
                    await producer.flush()
                producer.clear_failure()

            send = asyncio.create_task(producer.send("a"))
            await asyncio.to_thread(arrived.wait, 60)
            send.cancel()
            flushes = asyncio.gather(flush(), flush())
            await asyncio.wait([send])
            gate.set()
            await flushes

    asyncio.run(main())


def test_records_that_the_event_loop_leaves_behind_are_logged(serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    broker = serve(with_routes(acknowledge))

    async def main() -> None:
        await AsyncProducer(AsyncClient(broker.url), "t").enqueue("a")

    asyncio.run(main())
    assert sent(broker) == []
    assert "could not write 1 records to topic t" in caplog.text


@pytest.mark.parametrize("then", ["close", "commit", "loop"])
def test_nothing_overlaps_with_the_flush_of_an_abandoned_loop(serve: Serve, then: str) -> None:
    events = []

    async def main() -> None:
        flushing = asyncio.Event()

        async def flush() -> None:
            events.append("flush")
            flushing.set()
            for _ in range(10):  # lets other tasks run
                await asyncio.sleep(0)
            events.append("flushed")

        async with AsyncClient(serve(group := FakeGroup(3)).url) as client:
            member = AsyncGroupConsumer(client, "t", "g", before_commit=flush, commit_every=600, exit_at_end=True)
            async for record in member:
                if record.id == "1":
                    break
            await flushing.wait()
            if then == "commit":
                await member.commit()
                assert group.committed == 1  # without the record at which the loop stopped
            if then == "loop":
                async for record in member:
                    events.append(record.id)
            await member.close()

    asyncio.run(main())
    assert events == ["flush", "flushed"] + (["1", "2", "flush", "flushed"] if then == "loop" else [])


def test_on_lost_may_close_a_member_that_is_leaving(serve: Serve) -> None:
    group, gone, events = FakeGroup(3), Refusal("not_found", ErrorDetail(reason=Reason.MEMBER_GONE)), list[str]()

    async def main() -> None:
        async def on_lost() -> None:
            await member.close()
            events.append("closed")

        broker = serve(lambda call: gone if call.method == "Commit" else group(call))
        async with (
            asyncio.timeout(60),
            AsyncClient(broker.url) as client,
            AsyncGroupConsumer(client, "t", "g", on_lost=on_lost, commit="manual") as member,
        ):
            await anext(aiter(member))
            with pytest.raises(MalachiError, match="redelivered"):
                await member.commit()

    asyncio.run(main())
    assert events == ["closed"]


class CanceledAtWait:
    """Runs a coroutine, and cancels its task at one of its waits."""

    def __init__(self, coroutine: Coroutine[Any, Any, None], wait: int) -> None:
        self.coroutine, self.wait = coroutine, wait

    def __await__(self) -> Any:  # noqa: ANN401
        task = asyncio.current_task()
        resume: Callable[[], object] = lambda: self.coroutine.send(None)  # noqa: E731
        for wait in itertools.count():
            try:
                future = resume()
            except StopIteration:
                return
            if task and wait == self.wait:
                task.cancel()
            resume = yield from self.forward(future)

    def forward(self, future: object) -> Any:  # noqa: ANN401
        try:
            yield future
        except asyncio.CancelledError:
            return lambda: self.coroutine.throw(asyncio.CancelledError())
        return lambda: self.coroutine.send(None)


def test_a_cancellation_at_any_wait_loses_nothing_and_leaves_no_task(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_runtime, "_TIME_SLICE", 600)  # or a slow machine would add waits

    async def copy(url: str) -> None:
        async with AsyncClient(url) as client, AsyncProducer(client, "out") as output:

            async def handler(record: Record) -> None:
                await asyncio.sleep(0)
                await output.enqueue(record.id)

            async with AsyncGroupConsumer(client, "t", "g", before_commit=output.flush, exit_at_end=True) as member:
                await member.handle(handler)

    async def run(work: Callable[[], Any]) -> None:
        await work()

    async def cancel_at(wait: int) -> bool:
        group = FakeGroup(6)
        task = asyncio.create_task(run(lambda: CanceledAtWait(copy(serve(group).url), wait)))
        await asyncio.wait([task])
        async with asyncio.timeout(60):
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        assert {int(record.value) for record in group.produced} >= set(range(group.committed))
        if not task.cancelled():
            task.result()
            assert (group.committed, group.joined) == (6, False)
        return task.cancelled()

    assert next(wait for wait in itertools.count() if not asyncio.run(cancel_at(wait))) > 6

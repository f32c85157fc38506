"""These tests use a real broker: bin/malachi, or MALACHI_BIN."""

import asyncio
import itertools
import json
import os
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from malachi import (
    AsyncClient,
    AsyncGroupConsumer,
    Client,
    Code,
    Consumer,
    GroupConsumer,
    MalachiError,
    NewRecord,
    Output,
    Producer,
    Reason,
    Record,
)
from malachi.v1.admin_pb import CreateTopicRequest, DescribeTopicRequest, MergeRangesRequest, SplitRangeRequest
from malachi.v1.group_pb import DescribeGroupRequest, LeaveRequest
from malachi.v1.transaction_pb import GetTransactionRequest, TransactRequest

_names = itertools.count()

LOST = MalachiError(Code.UNAVAILABLE, "connection reset", outcome_unknown=True)
UNKNOWN = MalachiError(Code.INTERNAL, "bad gateway", outcome_unknown=True)
STALE = MalachiError(Code.FAILED_PRECONDITION, "stale", reason=Reason.STALE_SEQUENCE)


def until(done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 120
    while not done():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp("broker")
    program = os.environ.get("MALACHI_BIN", Path(__file__).parents[3] / "bin/malachi")
    ready = directory / "ready.json"
    arguments = ["dev", "--data", f"{directory}/data", "--api", "127.0.0.1:0", "--ready-file", str(ready)]
    with subprocess.Popen([program, *arguments], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as broker:
        try:
            until(ready.exists)
            yield json.loads(ready.read_text())["nodes"][0]["api"]
        finally:
            broker.kill()


@pytest.fixture
def client(url: str) -> Iterator[Client]:
    with Client(url) as client:
        yield client


def inject(client: Client, fault: Callable[[TransactRequest], MalachiError | None], *, delivered: bool = True) -> None:
    """Replace the responses to Transact with the errors that `fault` returns."""
    transport: Any = client._connection._transport
    post = transport.post

    async def faulty(server: str, path: str, headers: object, body: bytes, *rest: object) -> object:
        error = fault(TransactRequest.from_binary(body)) if path.endswith("/Transact") else None
        response = await post(server, path, headers, body, *rest) if delivered or not error else None
        if error:
            raise MalachiError(error.code, error.message, reason=error.reason, outcome_unknown=error.outcome_unknown)
        return response

    transport.post = faulty


def in_turn(*errors: MalachiError | None) -> Callable[[TransactRequest], MalachiError | None]:
    remaining = iter(errors)
    return lambda _: next(remaining, None)


def create_topic(client: Client, numbers: Iterable[int] = ()) -> str:
    name = f"t{next(_names)}"
    client.admin.create_topic(CreateTopicRequest(name=name))
    produce(client, name, numbers)
    return name


def produce(client: Client, topic: str, numbers: Iterable[int]) -> None:
    with Producer(client, topic, lanes=1) as producer:
        for n in numbers:
            producer.enqueue(str(n), key=str(n % 8))


def read(client: Client, topic: str) -> list[int]:
    return [int(record.value) for record in Consumer(client, topic, exit_at_end=True)]


class Pipeline:
    """Copies 12 records in pages of 4."""

    def __init__(self, client: Client) -> None:
        self.input, self.output = create_topic(client, range(12)), create_topic(client)
        self.pages = self.losses = 0
        self.options: dict[str, Any] = {"exit_at_end": True, "max_records": 4, "on_lost": self._count_loss}

    def _count_loss(self) -> None:
        self.losses += 1

    def member(self, client: Client) -> GroupConsumer:
        return GroupConsumer(client, self.input, "g", **self.options)

    def copy(self, batch: list[Record], out: Output) -> None:
        self.pages += 1
        for record in batch:
            out.add(self.output, record.value, key=record.key)


def test_a_transaction_stores_all_of_its_records_or_none(client: Client) -> None:
    a, b = create_topic(client), create_topic(client)
    client.transact({a: ["1", NewRecord("3", key="k")], b: [b"2"]})
    with pytest.raises(MalachiError) as caught:
        client.transact({a: ["4"], "missing": ["5"]})
    assert (caught.value.reason, caught.value.outcome_unknown) == (Reason.TOPIC_NOT_FOUND, False)
    invalid: list[Any] = [{}, {a: "45"}, {a: NewRecord("4")}, [(a, ["4"])]]
    for writes in invalid:
        with pytest.raises(MalachiError, match="INVALID_ARGUMENT"):
            client.transact(writes)
    with pytest.raises(MalachiError, match="only the call's key"):
        client.produce_if(a, "k", NewRecord("4", key="other"), last_id=None)
    assert (read(client, a), read(client, b)) == ([1, 3], [2])
    assert [record.value for record in client.history(a, "k")] == [b"3"]


def test_concurrent_transactions_repeat_nothing_after_lost_responses(client: Client) -> None:
    topic, sent = create_topic(client), set[tuple[str, int]]()

    def lose_first(request: TransactRequest) -> MalachiError | None:
        is_retry = (request.producer, request.sequence) in sent
        sent.add((request.producer, request.sequence))
        return None if is_retry else LOST

    inject(client, lose_first)
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda n: client.transact({topic: [str(n)]}), range(9)))
    assert sorted(read(client, topic)) == list(range(9))
    assert len({producer for producer, _ in sent}) <= 3


def test_a_late_retry_is_not_sent_and_its_producer_not_reused(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    topic, errors, later = create_topic(client), in_turn(LOST), time.time() + 3600

    def suspend(request: TransactRequest) -> MalachiError | None:
        monkeypatch.setattr(time, "time", lambda: later)
        return errors(request)

    inject(client, suspend)
    with pytest.raises(MalachiError, match=r"too late.*outcome unknown"):
        client.transact({topic: ["1"]})
    client.transact({topic: ["2"]})
    assert read(client, topic) == [1, 2]


def test_a_named_producer_resumes_and_fences_the_instance_that_falls_behind(client: Client) -> None:
    topic = create_topic(client)
    first = client.open_producer("importer")
    with pytest.raises(MalachiError, match="TOPIC_NOT_FOUND"):
        first.transact({"missing": ["0"]})
    first.transact({topic: ["1"]})
    second = client.open_producer("importer")
    assert first.sequence == second.sequence == 1
    inject(client, in_turn(UNKNOWN))
    for expected in ("outcome unknown", "open the producer again"):
        with pytest.raises(MalachiError, match=expected):
            second.transact({topic: ["2"]})
    for value in "34":
        with pytest.raises(MalachiError, match="STALE_SEQUENCE"):
            first.transact({topic: [value]})
    described = client.transactions.get_transaction(GetTransactionRequest(id="importer")).transaction
    assert (described and described.sequence, read(client, topic)) == (2, [1, 2])


@pytest.mark.parametrize(
    ("error", "delivered", "losses"), [(LOST, True, 0), (UNKNOWN, True, 1), (UNKNOWN, False, 1), (STALE, False, 1)]
)
def test_process_is_exact_after_a_failure(client: Client, error: MalachiError, delivered: bool, losses: int) -> None:
    p = Pipeline(client)
    inject(client, in_turn(None, error), delivered=delivered)
    p.member(client).process(p.copy)
    assert (read(client, p.output), p.losses) == (list(range(12)), losses)


def test_a_member_that_loses_its_session_in_the_handler_stores_nothing_of_that_page(client: Client) -> None:
    p = Pipeline(client)

    def handle(batch: list[Record], out: Output) -> None:
        p.copy(batch, out)
        if p.pages == 2:
            (member,) = client.groups.describe_group(DescribeGroupRequest(topic=p.input, group="g")).members
            client.groups.leave(LeaveRequest(topic=p.input, group="g", member=member.member))
            p.member(client).process(p.copy)

    p.member(client).process(handle)
    assert (read(client, p.output), p.losses) == (list(range(12)), 1)


@pytest.mark.parametrize(
    ("fail", "expected"),
    [
        (lambda *_: 1 / 0, "division"),
        (lambda _, member: member.commit(), "do not call commit"),
        (lambda out, _: out.add("missing", ""), "TOPIC_NOT_FOUND"),
        (lambda out, _: [out.add("other", bytes(1 << 20)) for _ in range(8)], "bytes.*max_records"),
        (lambda out, _: [out.add("other", "") for _ in range(65_536)], "records.*max_records"),
        (lambda out, _: [out.add(f"other{n}", "") for n in range(64)], "topics.*max_records"),
    ],
)
def test_a_page_that_fails_is_not_committed(
    client: Client, fail: Callable[[Output, GroupConsumer], object], expected: str
) -> None:
    p, outputs = Pipeline(client), list[Output]()

    def handle(batch: list[Record], out: Output) -> None:
        p.copy(batch, out)
        outputs.append(out)
        if p.pages == 2:
            fail(out, member)
        elif p.pages == 3:
            member.stop()

    with p.member(client) as member:
        with pytest.raises((MalachiError, ZeroDivisionError), match=expected):
            member.process(handle)
        assert read(client, p.output) == list(range(4))
        member.process(handle)
    assert read(client, p.output) == list(range(8))
    with pytest.raises(MalachiError, match="has returned"):
        outputs[0].add(p.output, "")


def test_a_dead_letter_is_committed_with_its_page(client: Client) -> None:
    p = Pipeline(client)

    def handle(batch: list[Record], out: Output) -> None:
        if batch[0].value == b"4":
            out.add_dead_letter(p.output, batch[0], ValueError("bad"))

    p.member(client).process(handle)
    p.member(client).process(lambda *_: pytest.fail("a page without output was not committed"))
    (letter,) = Consumer(client, p.output, exit_at_end=True)
    headers = dict(letter.headers)
    assert (headers["malachi-dead-letter-group"], headers["malachi-dead-letter-error"]) == (b"g", b"ValueError: bad")


def test_two_members_are_exact_through_a_split_a_merge_and_a_departure(client: Client) -> None:
    source, sink, count, active = create_topic(client), create_topic(client), 0, set[GroupConsumer]()

    def run(member: GroupConsumer) -> None:
        def copy(batch: list[Record], out: Output) -> None:
            active.add(member)
            for record in batch:
                out.add(sink, record.value, key=record.key)

        member.process(copy)

    def produce_more(*, wait: bool = False) -> None:
        nonlocal count
        produce(client, source, range(count, count := count + 16))
        until(lambda: not wait or len(read(client, sink)) >= count)

    def both_are_active() -> bool:
        produce_more(wait=True)
        return len(active) == 2

    produce_more()
    members = [GroupConsumer(client, source, "g", max_records=5) for _ in range(2)]
    with ThreadPoolExecutor() as pool:
        results = pool.map(run, members)
        try:
            (parent,) = client.admin.describe_topic(DescribeTopicRequest(name=source)).ranges
            children = client.admin.split_range(SplitRangeRequest(topic=source, range=parent.id)).ranges
            until(both_are_active)
            produce_more()
            client.admin.merge_ranges(MergeRangesRequest(topic=source, ranges=[child.id for child in children]))
            produce_more(wait=True)
            produce_more()
            members[0].stop()
            produce_more(wait=True)
        finally:
            for member in members:
                member.stop()
            list(results)
    assert sorted(read(client, sink), key=lambda n: n % 8) == sorted(range(count), key=lambda n: n % 8)


def test_asyncio_transacts_and_a_canceled_handler_commits_nothing(client: Client, url: str) -> None:
    p = Pipeline(client)

    async def handle(batch: list[Record], out: Output) -> None:
        p.copy(batch, out)
        if p.pages == 2 and (task := asyncio.current_task()):
            task.cancel()
        await asyncio.sleep(0)

    async def main() -> None:
        async with AsyncClient(url) as other:
            with pytest.raises(asyncio.CancelledError):
                await asyncio.create_task(AsyncGroupConsumer(other, p.input, "g", **p.options).process(handle))
            await AsyncGroupConsumer(other, p.input, "g", **p.options).process(handle)
            await other.transact({p.output: ["12"]})
            producer = await other.open_producer("async")
            calls = (producer.transact({p.output: [value]}) for value in ("13", "0"))
            first, second = await asyncio.gather(*calls, return_exceptions=True)
            assert first is None
            assert "in progress" in str(second)

    asyncio.run(main())
    assert read(client, p.output) == list(range(14))

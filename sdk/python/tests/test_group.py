import asyncio
import contextlib
from typing import Any, Literal

import pytest
from fake import Call, Refusal, Serve, with_level
from fake_group import FakeGroup

from malachi import AsyncClient, AsyncGroupConsumer, Client, GroupConsumer, MalachiError, Producer, Reason, Record
from malachi.v1.common_pb import ErrorDetail
from malachi.v1.fetch_pb import FetchedRecord, FetchResponse, RecordSpan
from malachi.v1.group_pb import LeaveRequest, LeaveResponse, PollRequest, PollResponse


@with_level
def poll(call: Call) -> PollResponse | LeaveResponse:
    if call.method != "Poll":
        return LeaveResponse()
    cursor = PollRequest.from_binary(call.body).cursor + "+"
    page = FetchResponse(cursor=cursor, records=[FetchedRecord(id=cursor)], spans=[RecordSpan(records=1)])
    return PollResponse(member="m", alive_ms=600_000, page=page)


def test_a_second_loop_after_an_exception_gets_the_same_page(serve: Serve) -> None:
    broker = serve(poll)
    seen = []
    with Client(broker.url) as client, GroupConsumer(client, "t", "g", session=600) as member:
        pages = member.pages()
        for _ in range(2):
            with contextlib.suppress(RuntimeError):
                for records in pages:
                    seen.append(records[0].id)
                    if records[0].id != "+":
                        raise RuntimeError
    assert seen == ["+", "++", "++"]
    assert LeaveRequest.from_binary(broker.calls[-1].body).cursor == "+"


def test_without_a_with_statement_the_end_of_the_loop_leaves(serve: Serve) -> None:
    broker = serve(poll)
    with Client(broker.url) as client:
        with contextlib.suppress(RuntimeError):
            for record in GroupConsumer(client, "t", "g", session=600):
                if record.id == "++":
                    raise RuntimeError
        assert broker.calls[-1].method == "Leave"
    assert LeaveRequest.from_binary(broker.calls[-1].body).cursor == "+"


def test_an_older_loop_cannot_commit_the_page_of_a_newer_one(serve: Serve) -> None:
    broker = serve(poll)
    with Client(broker.url) as client, GroupConsumer(client, "t", "g", session=600) as member:
        older, newer = iter(member), iter(member)
        assert [next(loop).id for loop in (older, newer, newer)] == ["+", "+", "++"]
        with pytest.raises(MalachiError, match="another loop"):
            next(older)
    assert LeaveRequest.from_binary(broker.calls[-1].body).cursor == "+"


def test_stop_ends_a_loop_that_cannot_reach_the_cluster(serve: Serve) -> None:
    def refuse(_: Call) -> Refusal:
        member.stop()
        return Refusal("unavailable")

    broker = serve(refuse)
    with Client(broker.url) as client, GroupConsumer(client, "t", "g") as member:
        assert list(member) == []
    assert len(broker.calls) == 1


def test_stop_ends_a_loop_that_cannot_join(serve: Serve) -> None:
    def refuse(_: Call) -> Refusal:
        member.stop()
        return Refusal("unavailable")

    broker = serve(lambda call: refuse(call) if call.method == "Poll" else poll(call))
    with Client(broker.url) as client, GroupConsumer(client, "t", "g") as member:
        assert list(member) == []


def test_stop_commits_the_current_record_and_leaves(serve: Serve) -> None:
    group = FakeGroup(10)
    with Client(serve(group).url) as client, GroupConsumer(client, "t", "g") as member:
        for record in member:
            if record.id == "1":
                member.stop()
        assert (group.committed, group.joined) == (2, False)


def test_a_failed_flush_commits_nothing(serve: Serve) -> None:
    group, failures = FakeGroup(10), [OSError("the output is lost")]

    def flush() -> None:
        if failures:
            raise failures.pop()

    with Client(serve(group).url) as client:
        with pytest.raises(OSError, match="lost"):
            list(GroupConsumer(client, "t", "g", before_commit=flush, exit_at_end=True))
        assert (group.committed, group.joined) == (0, False)
        assert len(list(GroupConsumer(client, "t", "g", before_commit=flush, exit_at_end=True))) == 10
        assert group.committed == 10


def test_a_failure_that_someone_else_has_cleared_commits_nothing(serve: Serve) -> None:
    group, output = FakeGroup(3), serve(lambda _: Refusal("not_found"))
    with Client(serve(group).url) as client, Client(output.url) as other, Producer(other, "out") as producer:
        member = GroupConsumer(client, "t", "g", before_commit=producer.flush, exit_at_end=True)

        def lose_output(record: Record) -> None:
            producer.enqueue(record.id)
            with contextlib.suppress(MalachiError):  # as another member would
                producer.flush()
            producer.clear_failure()

        with pytest.raises(MalachiError, match="failure was cleared"):
            member.handle(lose_output)
        assert group.committed == 0
        output.handle = group
        member.handle(lambda record: producer.enqueue(record.id))
    assert (group.committed, len(group.produced)) == (3, 3)


def test_a_manual_commit_includes_the_current_record(serve: Serve) -> None:
    group = FakeGroup(10)
    with Client(serve(group).url) as client:
        with GroupConsumer(client, "t", "g", commit="manual", exit_at_end=True) as member:
            for record in member:
                if record.id == "5":
                    member.commit()
        assert group.committed == 6
        with pytest.raises(MalachiError) as raised:
            member.commit()
    assert raised.value.reason == Reason.MEMBER_GONE


@pytest.mark.parametrize("in_with", [True, False])
@pytest.mark.parametrize(("how", "committed"), [("end", 10), ("stop", 6), ("break", 5), ("raise", 5)])
def test_a_manual_commit_after_the_loop_covers_the_finished_records(
    serve: Serve, in_with: bool, how: str, committed: int
) -> None:
    group = FakeGroup(10)
    with Client(serve(group).url) as client:
        member = GroupConsumer(client, "t", "g", commit="manual", exit_at_end=True)
        with member if in_with else contextlib.nullcontext():
            with contextlib.suppress(RuntimeError):
                for record in member:
                    match record.id, how:
                        case "5", "stop":
                            member.stop()
                        case "5", "break":
                            break
                        case "5", "raise":
                            raise RuntimeError
            assert group.committed == 0
            member.commit()
            assert (group.committed, group.joined) == (committed, in_with)


@pytest.mark.parametrize("commit", ["auto", "manual"])
def test_a_commit_directly_after_an_asynchronous_loop_omits_the_failed_record(
    serve: Serve, commit: Literal["auto", "manual"]
) -> None:
    group = FakeGroup(10)

    async def consume() -> None:
        async with (
            AsyncClient(serve(group).url) as client,
            AsyncGroupConsumer(client, "t", "g", commit=commit) as member,
        ):
            with contextlib.suppress(RuntimeError):
                async for record in member:
                    if record.id == "5":
                        raise RuntimeError
            await member.commit()

    asyncio.run(consume())
    assert group.committed == 5


def test_a_second_loop_without_with_repeats_what_a_manual_member_has_not_committed(serve: Serve) -> None:
    group = FakeGroup(10)
    with Client(serve(group).url) as client:
        member = GroupConsumer(client, "t", "g", commit="manual", exit_at_end=True)
        assert [len(list(member)) for _ in range(2)] == [10, 10]
        member.close()
    assert (group.committed, group.joined) == (0, False)


def test_batches_span_pages(serve: Serve) -> None:
    group = FakeGroup(10)
    with Client(serve(group).url) as client, GroupConsumer(client, "t", "g", exit_at_end=True) as member:
        assert [(len(batch), group.committed) for batch in member.batches(max_records=6, max_wait=600)] == [
            (6, 0),
            (4, 6),
        ]
    assert group.committed == 10


def fail_on_1(record: Record) -> None:
    if record.id == "1":
        raise ValueError("é" * 1000)


def test_a_record_that_keeps_failing_becomes_a_dead_letter(serve: Serve) -> None:
    group = FakeGroup(3)
    with Client(serve(group).url) as client:
        with pytest.raises(ValueError, match="é"):
            GroupConsumer(client, "t", "g").handle(fail_on_1, min_backoff=0)
        assert group.committed == 1
        GroupConsumer(client, "t", "g", exit_at_end=True).handle(fail_on_1, min_backoff=0, dead_letter_topic="d")
    values = {"topic": "t", "group": "g", "id": "1", "attempts": "3", "error": "ValueError: " + "é" * 506}
    assert [r.headers for r in group.produced] == [
        [(f"malachi-dead-letter-{k}", v.encode()) for k, v in values.items()]
    ]
    assert group.committed == 3


def test_a_record_that_crashed_its_members_is_not_handled_again(serve: Serve) -> None:
    group, handled = FakeGroup(3, crashes={1: 3}), list[Record]()
    with Client(serve(group).url) as client:
        GroupConsumer(client, "t", "g", exit_at_end=True).handle(handled.append, dead_letter_topic="d")
    assert [record.id for record in handled] == ["0", "2"]
    assert [r.headers[-1][1] for r in group.produced] == [
        b"the process ended while it handled this record, or sent no heartbeat within the session timeout"
    ]


@pytest.mark.parametrize(
    ("buffers", "crashes", "dead"), [(False, 1, [b"2"]), (False, 3, [b"2"]), (True, 3, [b"1", b"2"])]
)
def test_an_eviction_is_no_crash_if_the_handler_succeeded(
    serve: Serve, caplog: pytest.LogCaptureFixture, buffers: bool, crashes: int, dead: list[bytes]
) -> None:
    group, refusals, handled = FakeGroup(4, crashes={2: 3}), list[Refusal](), list[str]()

    def handler(record: Record) -> None:
        handled.append(record.id)
        if handled == ["0", "1"]:
            group.crashes[1] = crashes
            refusals.append(Refusal("not_found", ErrorDetail(reason=Reason.MEMBER_GONE)))

    with Client(
        serve(lambda call: refusals.pop() if call.method == "Commit" and refusals else group(call)).url
    ) as client:
        member = GroupConsumer(client, "t", "g", exit_at_end=True, before_commit=(lambda: None) if buffers else None)
        member.handle(handler, dead_letter_topic="d")
    assert (handled, group.committed) == (["0", "1", "3"], 4)
    assert [dict(r.headers)["malachi-dead-letter-id"] for r in group.produced] == dead
    assert "a blocked event loop" in caplog.text


def test_handle_leaves_after_an_error_so_that_no_crash_is_counted(serve: Serve) -> None:
    group = FakeGroup(3, crashes={0: 0})
    broker = serve(lambda call: Refusal("permission_denied") if call.method == "Produce" else group(call))
    with Client(broker.url) as client, GroupConsumer(client, "t", "g") as member:
        with pytest.raises(MalachiError, match="permission_denied"):
            member.handle(fail_on_1, min_backoff=0, dead_letter_topic="d")
        assert (group.committed, group.joined) == (1, False)


@pytest.mark.parametrize("asynchronous", [True, False])
@pytest.mark.parametrize("in_with", [True, False])
@pytest.mark.parametrize(
    ("error", "topic", "crashed"),
    [
        *((SystemExit(status), "d", True) for status in (1, 255, "bad record")),
        *((SystemExit(status), "d", False) for status in (None, 0, 143)),
        (SystemExit(1), None, False),
        (KeyboardInterrupt(), "d", False),
        (asyncio.CancelledError(), "d", False),
    ],
    ids=repr,
)
def test_an_exit_of_the_handler_is_a_crash_unless_it_is_a_shutdown(
    serve: Serve, asynchronous: bool, in_with: bool, error: BaseException, topic: str | None, crashed: bool
) -> None:
    url = serve(group := FakeGroup(3, crashes={0: 0})).url

    def handler(record: Record) -> None:
        if record.id == "1":
            raise error

    def consume() -> None:
        member = GroupConsumer(Client(url), "t", "g")
        with member if in_with else contextlib.nullcontext():
            member.handle(handler, dead_letter_topic=topic)

    async def consume_async() -> None:
        member = AsyncGroupConsumer(AsyncClient(url), "t", "g")
        async with member if in_with else contextlib.nullcontext():
            await member.handle(handler, dead_letter_topic=topic)

    with pytest.raises(type(error)):
        asyncio.run(consume_async()) if asynchronous else consume()
    assert (group.committed, group.joined, group.produced) == (1, crashed, [])


def test_an_announcement_is_retried(serve: Serve) -> None:
    group, refusals, handled = FakeGroup(3, crashes={0: 0}), [Refusal("unavailable")], list[Record]()
    broker = serve(lambda call: refusals.pop() if call.method == "Commit" and refusals else group(call))
    with Client(broker.url) as client:
        GroupConsumer(client, "t", "g", exit_at_end=True).handle(handled.append, dead_letter_topic="d")
    assert (refusals, len(handled), group.committed, group.produced) == ([], 3, 3, [])


def test_an_asynchronous_handler_is_refused(serve: Serve) -> None:
    async def handler(_: Record) -> None:
        pass

    group = FakeGroup(3)
    with Client(serve(group).url) as client, pytest.raises(MalachiError, match="use the asyncio classes"):
        GroupConsumer(client, "t", "g").handle(handler, dead_letter_topic="d")
    assert (group.committed, group.produced) == (0, [])


@pytest.mark.parametrize("arguments", [{"commit": True}, {"before_commit": 1}, {"max_records": "5"}], ids=str)
def test_wrong_types_are_refused(serve: Serve, arguments: dict[str, Any]) -> None:
    with Client(serve(poll).url) as client, pytest.raises(MalachiError, match="INVALID_ARGUMENT"):
        GroupConsumer(client, "t", "g", **arguments)

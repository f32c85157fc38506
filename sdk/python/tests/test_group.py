import contextlib

import pytest
from fake import Call, Refusal, Serve

from malachi import Client, GroupConsumer, MalachiError
from malachi.v1.fetch_pb import FetchedRecord, FetchResponse
from malachi.v1.group_pb import LeaveRequest, LeaveResponse, PollRequest, PollResponse


def poll(call: Call) -> PollResponse | LeaveResponse:
    if call.method != "Poll":
        return LeaveResponse()
    cursor = PollRequest.from_binary(call.body).cursor + "+"
    page = FetchResponse(cursor=cursor, records=[FetchedRecord(id=cursor)])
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

import contextlib

from fake import Call, Serve

from malachi import Client, GroupConsumer
from malachi.v1.fetch_pb import FetchedRecord, FetchResponse
from malachi.v1.group_pb import LeaveRequest, LeaveResponse, PollRequest, PollResponse


def test_a_second_loop_after_an_exception_gets_the_same_page(serve: Serve) -> None:
    def poll(call: Call) -> PollResponse | LeaveResponse:
        if call.method != "Poll":
            return LeaveResponse()
        cursor = PollRequest.from_binary(call.body).cursor + "+"
        page = FetchResponse(cursor=cursor, records=[FetchedRecord(id=cursor)])
        return PollResponse(member="m", alive_ms=600_000, page=page)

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

"""A handler for FakeBroker: a group with one member, on a range whose records are their offsets."""

from typing import Any, Literal

from fake import Call
from protobuf import Message, Oneof

from malachi import Record
from malachi.v1 import group_pb as pb
from malachi.v1.common_pb import Header, Payload
from malachi.v1.fetch_pb import Delivered, FetchedRecord, FetchResponse, GetCursorResponse, RecordSpan
from malachi.v1.produce_pb import GetRoutesResponse, ProduceRequest, ProduceResponse, ProduceResult


def key_of(offset: int) -> Payload:
    return Payload(form=Oneof[Literal["data"], bytes]("data", bytes([offset % 5])))


class FakeGroup:
    PAGE = 4

    def __init__(self, total: int, *, crashes: dict[int, int] | None = None) -> None:
        self.total, self.crashes = total, crashes or {}
        self.headers: list[Header] = []  # of every record
        self.committed = 0
        self.joined = False
        self.produced: list[Record] = []

    def __call__(self, call: Call) -> Message[Any]:
        assignment = pb.Assignment(ranges=[pb.AssignedRange(interrupted=bool(self.crashes))])
        match call.method:
            case "Poll":
                page = self.poll(pb.PollRequest.from_binary(call.body))
                return pb.PollResponse(member="m", alive_ms=600_000, page=page, assignment=assignment)
            case "Commit":
                commit = pb.CommitRequest.from_binary(call.body)
                self.commit(commit.cursor, commit.delivered)
                crashes = self.crashes.get(commit.attempt.offset, 0) if commit.attempt else 0
                return pb.CommitResponse(alive_ms=600_000, assignment=assignment, crashes=crashes)
            case "Leave":
                leave = pb.LeaveRequest.from_binary(call.body)
                self.commit(leave.cursor, leave.delivered)
                self.joined = False
                return pb.LeaveResponse()
            case "Produce":
                records = ProduceRequest.from_binary(call.body).records
                self.produced += [Record(FetchedRecord(value=r.value, headers=r.headers)) for r in records]
                return ProduceResponse(results=[ProduceResult(record_count=len(records))])
            case "GetCursor":
                return GetCursorResponse(cursor=str(self.total))
            case "GetRoutes":
                return GetRoutesResponse(level=23)
        return pb.HeartbeatResponse()

    def commit(self, cursor: str, delivered: list[Delivered]) -> None:
        self.committed = max([self.committed, int(cursor or 0), *(d.offset for d in delivered)])

    def poll(self, request: pb.PollRequest) -> FetchResponse:
        if not request.member:
            self.joined = True
            return FetchResponse(cursor=str(self.committed))
        self.commit(request.worked or request.cursor, request.delivered)
        start = int(request.cursor or self.committed)
        offsets = range(start, min(start + self.PAGE, self.total))
        return FetchResponse(
            cursor=str(offsets.stop),
            records=[FetchedRecord(id=str(offset), key=key_of(offset), headers=self.headers) for offset in offsets],
            spans=[RecordSpan(offset=start, records=len(offsets))],
            at_tail=not offsets,
        )

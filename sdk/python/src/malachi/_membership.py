"""The calls of one member ID, which feed their responses to its state machine."""

import contextlib
import copy
import math
import threading
from typing import Any

from connectrpc.method import MethodInfo

from ._ahead import Ahead
from ._brokers import Affinity
from ._codec import FetchedPage, PolledPage
from ._connection import Connection, method
from ._consumer import POLL_WAIT_MS
from ._errors import MalachiError
from ._member import Assignment, Config, Mark, Member, Place, Request
from ._records import Record
from ._scheduler import Slice
from ._wait import Cancel, When, lease_clock
from .v1 import group_pb as pb
from .v1.common_pb import Reason
from .v1.fetch_pb import Delivered
from .v1.produce_pb import KeySlice

_POLL = method("GroupService", "Poll", pb.PollRequest, PolledPage)
_HEARTBEAT = method("GroupService", "Heartbeat", pb.HeartbeatRequest, pb.HeartbeatResponse)
_COMMIT = method("GroupService", "Commit", pb.CommitRequest, pb.CommitResponse)
_LEAVE = method("GroupService", "Leave", pb.LeaveRequest, pb.LeaveResponse)

# The size of a page while a loop over single records waits for a backlog.
_BACKLOG_PAGE_RECORDS = 4000


class Membership:
    """Every join gets a new one, so a late response cannot affect a later membership.

    A call that learns of an eviction sets `state.lost`, and returns None.
    """

    def __init__(self, connection: Connection, template: pb.PollRequest, config: Config) -> None:
        self.state: Member[Record] = Member(config)
        # Reentrant, because the garbage collector may end an abandoned loop on any thread.
        self.lock = threading.RLock()  # guards the state and the clock
        self.now = lease_clock()
        self._connection = connection
        self._template = template
        self._session = config.session
        self._polling = False
        self._join_interrupted = False
        self._ended = False
        self._affinity = Affinity()
        self._ahead: tuple[Request, Ahead[PolledPage]] | None = None
        self._starved = False  # the application has finished a page before the next one arrived
        self._changed = connection.runtime.monitor()

    def _build_poll(self, request: Request, end: str, wait: float) -> pb.PollRequest:
        message = copy.copy(self._template)
        message.member, message.cursor, message.end = request.member, request.cursor, end
        message.worked, message.fetched = request.commit.cursor, request.commit.fetched
        message.delivered = _encode_offsets(request.commit.offsets)
        message.wait_ms = round(min(wait * 1000, POLL_WAIT_MS))
        with self.lock:
            message.share_ranges = self.state.tasks.limit > 1
            message.crowded = [_encode_slice(where) for where in self.state.list_crowded()]
        return message

    def start_ahead(self, end: str, *, may_grow: bool) -> None:
        """Poll for the next page. Like every request, it commits only the flushed position."""
        with self.lock:
            request = self.state.build_request()
            if not self.state.may_read_ahead(request):
                return
        message = self._build_poll(request, end, 0)
        if may_grow and self._starved:
            message.max_records = _BACKLOG_PAGE_RECORDS
        self._ahead = request, Ahead(self._connection.runtime, lambda cancel: self._call(_POLL, message, None, cancel))

    async def take_ahead(self, cancel: Cancel | None) -> tuple[Request, PolledPage] | None:
        """Return the poll that was sent ahead, if it can stand in for the next one."""
        if not self._ahead:
            return None
        request, ahead = self._ahead
        self._starved = not ahead.done
        with self.lock:
            usable = self.state.may_read_ahead(request)
        response = await ahead.take(cancel) if usable else None
        self.drop_ahead()
        return (request, response) if response and response.page and response.page.records else None

    def drop_ahead(self) -> None:
        ahead, self._ahead = self._ahead, None
        if ahead:
            ahead[1].drop()

    def move(self, server: str | None) -> None:
        """Continue at a recommended broker, or at a random one."""
        self._connection.move(self._affinity, server, When(lambda: self._ended))

    async def poll(self, request: Request, end: str, wait: float, cancel: Cancel | None) -> PolledPage | None:
        message = self._build_poll(request, end, wait)
        self._polling, self._join_interrupted = True, not request.member
        try:
            response = await self._call(_POLL, message, self._connection.request_timeout + POLL_WAIT_MS / 1000, cancel)
        except MalachiError as error:
            self._join_interrupted &= bool(cancel and cancel.is_set()) and error.reason == Reason.UNSPECIFIED
            raise
        finally:
            self._polling = False
        self._join_interrupted = False
        return response

    async def heartbeat(self, cancel: Cancel | None) -> None:
        # A hung broker must leave time to try another one within the session.
        timeout = min(self._connection.request_timeout, max(self._session / 6, 0.5))
        message = pb.HeartbeatRequest(topic=self._template.topic, group=self._template.group, member=self.state.id)
        await self._call(_HEARTBEAT, message, timeout, cancel)

    async def confirm_lease(self, cancel: Cancel | None) -> bool:
        """Return whether the member still owns its ranges."""
        while not self.state.lost:
            with self.lock:
                if self.state.holds_lease(self.now()):
                    return True
            await self.heartbeat(cancel)
        return False

    async def commit(
        self, cancel: Cancel | None, *, attempt: bool = False, release: bool = False
    ) -> pb.CommitResponse | None:
        with self.lock:
            request = self.state.build_release() if release else self.state.build_request(attempt=attempt)
        message = pb.CommitRequest(**self._position(request), generation=request.generation)
        message.releases = [
            pb.RangeRelease(slice=_encode_slice(where), **_encode_mark(mark))
            for where, mark in request.releases.items()
        ]
        if request.attempt:
            where, end = request.attempt
            message.attempt, message.fetched = _encode_offsets({where: end - 1})[0], request.cursor
        if response := await self._call(_COMMIT, message, None, cancel):
            with self.lock:
                self.state.end_commit(request, self.now())
        return response

    async def leave(self, limit: float) -> None:
        """Commit the flushed position and leave, within `limit` seconds of retries."""
        with self.lock:
            request = self.state.build_request()
        if self._join_interrupted:  # a join under the same name replaces the member whose ID is unknown
            with contextlib.suppress(MalachiError):  # it has nothing to commit, and its session expires
                joined = await self._connection.call(_POLL, self._template, retry_timeout=0)
                request.member = joined.message.member
        if not request.member or self.state.lost:
            return
        try:
            await self._connection.call(
                _LEAVE, pb.LeaveRequest(**self._position(request)), retry_timeout=limit, affinity=self._affinity
            )
        except MalachiError as error:
            if error.reason != Reason.MEMBER_GONE:  # a retry is refused if the first attempt succeeded
                raise

    def start_heartbeats(self) -> None:
        self._connection.runtime.spawn(self._keep_alive, f"malachi-heartbeat-{self._template.group}")

    def stop_heartbeats(self) -> None:
        self.drop_ahead()
        with self._changed.lock:
            self._ended = True
            self._changed.notify()

    async def _keep_alive(self) -> None:
        def ended() -> bool:
            return self._ended or self.state.lost or self._connection.closed

        while not await self._changed.wait_until(ended, seconds=min(self._session / 12, 0.25)):
            with self.lock:
                due = self.state.needs_heartbeat(self.now(), polling=self._polling)
            if due:
                # If this keeps failing, the lease expires and the loop gets the error.
                with contextlib.suppress(MalachiError):
                    await self.heartbeat(When(ended))

    def _position(self, request: Request) -> dict[str, Any]:
        return {
            "topic": self._template.topic,
            "group": self._template.group,
            "member": request.member,
            **_encode_mark(request.commit),
        }

    async def _call[Renewal: (PolledPage, pb.HeartbeatResponse, pb.CommitResponse)](
        self, info: MethodInfo[Any, Renewal], message: object, timeout: float | None, cancel: Cancel | None
    ) -> Renewal | None:
        with self.lock:
            sent_at = self.now()
        try:
            response = await self._connection.call(
                info, message, cancel=cancel, attempt_timeout=timeout, affinity=self._affinity
            )
        except MalachiError as error:
            if not self.state.id or error.reason != Reason.MEMBER_GONE:
                raise
            self.state.lost = True
            return None
        assignment = _decode_assignment(response.assignment or pb.Assignment())
        with self.lock:
            self.state.renew(sent_at, response.alive_ms / 1000, assignment)
        return response


def locate_records(page: FetchedPage) -> list[Place]:
    """Return the place of each record, or none if the spans do not cover the page."""
    if sum(max(span.records, 0) for span in page.message.spans) != len(page.records):
        return []
    places: list[Place] = []
    for span in page.message.spans:
        where = _decode_slice(span.slice)
        places += [(where, end) for end in range(span.offset + 1, span.offset + span.records + 1)]
    return places


def _decode_slice(where: KeySlice | None) -> Slice:
    return (where.prefix, where.depth) if where else (0, 0)


def _decode_assignment(a: pb.Assignment) -> Assignment:
    ranges = {_decode_slice(r.slice): r for r in a.ranges}
    revoked = frozenset(where for where, r in ranges.items() if r.leaving)
    suspects = {
        where: r.interrupt_time.to_datetime().timestamp() if r.interrupt_time else math.inf
        for where, r in ranges.items()
        if r.interrupted
    }
    releasable = revoked if a.can_release else frozenset()
    return Assignment(a.version, a.generation, bool(revoked), a.commit_wanted, frozenset(ranges), releasable, suspects)


def _encode_slice(where: Slice) -> KeySlice:
    return KeySlice(prefix=where[0], depth=where[1])


def _encode_offsets(offsets: dict[Slice, int]) -> list[Delivered]:
    return [Delivered(slice=_encode_slice(where), offset=at) for where, at in offsets.items()]


def _encode_mark(mark: Mark) -> dict[str, Any]:
    return {"cursor": mark.cursor, "delivered": _encode_offsets(mark.offsets), "fetched": mark.fetched}

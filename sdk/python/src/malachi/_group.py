"""The member of a consumer group."""

import contextlib
import secrets
import socket
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from threading import Event
from typing import Self

from connectrpc.code import Code

from ._client import Client
from ._connection import method
from ._consumer import POLL_WAIT_MS, Restarting, Start, start_position
from ._errors import MalachiError, check_range
from ._member import Deliver, Heartbeat, Lease, Member, Poll
from ._producer import GET_ROUTES
from ._records import Record, logger, open_page
from ._wait import AlsoWhen, lease_clock, raise_if_canceled
from .v1 import group_pb as pb
from .v1.common_pb import Encoding, Gap, Reason
from .v1.fetch_pb import FetchResponse
from .v1.produce_pb import GetRoutesRequest

_POLL = method("GroupService", "Poll", pb.PollRequest, pb.PollResponse)
_HEARTBEAT = method("GroupService", "Heartbeat", pb.HeartbeatRequest, pb.HeartbeatResponse)
_LEAVE = method("GroupService", "Leave", pb.LeaveRequest, pb.LeaveResponse)
_DESCRIBE = method("GroupService", "DescribeGroup", pb.DescribeGroupRequest, pb.DescribeGroupResponse)


class GroupConsumer:
    """Reads a topic as a member of a consumer group: at least once, and in order per key.

    A loop joins the group. The end of the `with` statement leaves it, or without one, the end of
    the loop. A page is committed once the loop's body has finished for all of its records. After
    `break`, an exception or a cancellation, it is redelivered. Only `stop` may be called from
    another thread.

    Args:
        start: The start position of a new group.
        name: A static identity. A restart under the same name gets its ranges back immediately.
        session: An unreachable member loses its ranges after this many seconds.
        on_lost: Called when the member was evicted. It rejoins, and uncommitted records are
            redelivered.

    The other arguments are those of `Consumer`.
    """

    def __init__(
        self,
        client: Client,
        topic: str,
        group: str,
        *,
        start: Start = "earliest",
        name: str | None = None,
        session: float = 30,
        on_lost: Callable[[], None] | None = None,
        max_records: int = 500,
        max_bytes: int = 1 << 20,
        fail_on_gap: bool = False,
        on_gap: Callable[[Gap], None] | None = None,
        cancel: Event | None = None,
    ) -> None:
        check_range("session", session, 1, 600)
        self._connection = client._connection
        self._topic, self._group = topic, group
        self._static = bool(name)
        self._session = session
        self._on_lost = on_lost
        self._on_gap = on_gap
        self._cancel = cancel
        self._request = pb.PollRequest(
            topic=topic,
            group=group,
            start=start_position(start),
            # With a name, a retried join replaces the member whose response was lost.
            name=name or f"{socket.gethostname()[:200]}-{secrets.token_hex(8)}",
            session_ms=round(session * 1000),
            max_records=max_records,
            max_bytes=max_bytes,
            fail_on_gap=fail_on_gap,
            wait_ms=POLL_WAIT_MS,
            encoding=Encoding.DATA,
        )
        self._closed = False
        self._in_with = False
        self._loop = object()  # identifies the latest loop
        self._left: Event | None = None  # ends the heartbeat thread, if there is one
        # Reentrant, because the garbage collector may end an abandoned loop on any thread.
        self._lock = threading.RLock()  # guards the following
        self._now = lease_clock()
        self._state: Member[Record] = Member()
        self._evicted = False  # and not reported yet
        self._cancel_or_stop = AlsoWhen(cancel, lambda: self._state.stopping)

    def __iter__(self) -> Iterator[Record]:
        for records in self._run(1):
            yield records[0]

    def pages(self) -> Iterable[list[Record]]:
        """Yield the records page by page, for handlers that write them in bulk."""
        return Restarting(lambda: self._run(sys.maxsize))

    def stop(self) -> None:
        """End the loop after the current page. A shutdown then repeats no record."""
        self._state.stop()  # one assignment, without the lock so that a signal handler may call it

    def close(self) -> None:
        """Commit the processed pages and leave the group."""
        self._closed = True
        self._leave(None)

    def __enter__(self) -> Self:
        self._in_with = True
        return self

    def __exit__(self, _kind: object, cause: BaseException | None, _traceback: object) -> None:
        self._closed = True
        self._leave(cause)

    def _leave(self, cause: BaseException | None) -> None:
        """End the membership. `cause` is the exception that ended the work, if any."""
        if self._left:
            self._left.set()
        with self._lock:
            member, cursor = self._state.id, self._state.processed
            if not self._state.lose(member):
                return
        request = pb.LeaveRequest(topic=self._topic, group=self._group, member=member, cursor=cursor)
        limit = min(self._connection.retry_timeout, self._connection.request_timeout if cause else self._session)
        try:
            with self._watching_eviction(member):  # a retry is refused if the first attempt succeeded
                self._connection.call(_LEAVE, request, retry_timeout=limit)
        except MalachiError as error:
            if cause is None:
                raise
            # It must not hide why the loop ended. The session expires in any case.
            logger.warning("could not leave group %s: %s", self._group, error)

    def _run(self, max_records: int) -> Iterator[list[Record]]:
        loop = self._loop = object()
        cause = None
        try:
            yield from self._perform_steps(loop, max_records)
        except BaseException as error:
            cause = error
            raise
        finally:
            # Otherwise the heartbeats would keep the ranges of a member that nobody reads.
            if not self._in_with and loop is self._loop and not sys.is_finalizing():
                self._leave(cause)

    def _perform_steps(self, loop: object, max_records: int) -> Iterator[list[Record]]:
        if not self._closed and (not self._left or self._left.is_set()):
            self._left = Event()
            name = f"malachi-heartbeat-{self._group}"
            threading.Thread(target=self._keep_alive, args=(self._left,), name=name, daemon=True).start()
        while not self._closed:
            self._check_loop(loop)
            with self._lock:
                step = self._state.next(self._now(), max_records)
            match step:
                case None:
                    return
                case Deliver():
                    count = len(step.records)  # the application may change the list
                    yield step.records
                    self._check_loop(loop)  # the loop's body may have given up after a cancellation
                    with self._lock:
                        self._state.finish(count)
                case Heartbeat():
                    self._heartbeat(step.member, self._cancel)
                case Poll():
                    try:
                        self._poll(step)
                    except MalachiError as error:
                        if error.code != Code.CANCELED or not self._state.stopping:
                            raise

    def _check_loop(self, loop: object) -> None:
        raise_if_canceled(self._cancel)
        if loop is not self._loop:  # two loops would mark each other's records as processed
            raise MalachiError(Code.FAILED_PRECONDITION, "another loop is using this consumer")

    def _poll(self, step: Poll) -> None:
        if not step.member:
            self._prepare_join()
        self._request.member, self._request.cursor = step.member, step.cursor
        timeout = self._connection.request_timeout + POLL_WAIT_MS / 1000
        with self._watching_eviction(step.member) as sent_at:
            response = self._connection.call(_POLL, self._request, cancel=self._cancel_or_stop, attempt_timeout=timeout)
            page = response.page or FetchResponse(cursor=step.cursor)
            records = open_page(page, self._on_gap)
            lease = Lease(response.member, sent_at, response.alive_ms / 1000)
            with self._lock:
                self._state.accept_page(step.member, lease, records, page.cursor)

    def _prepare_join(self) -> None:
        """Report an eviction, and discover the other brokers."""
        with self._lock:
            evicted, self._evicted = self._evicted, False
        if evicted and self._on_lost:
            self._on_lost()
        if evicted and self._static:  # two consumers with one name would evict each other forever
            request = pb.DescribeGroupRequest(topic=self._topic, group=self._group)
            members = self._connection.call(_DESCRIBE, request, cancel=self._cancel_or_stop).members
            if any(member.name == self._request.name for member in members):
                message = f"another consumer has joined under the name {self._request.name}: give each its own name"
                raise MalachiError(Code.FAILED_PRECONDITION, message, reason=Reason.MEMBER_GONE)
        self._connection.call(GET_ROUTES, GetRoutesRequest(topic=self._topic), cancel=self._cancel_or_stop)

    def _heartbeat(self, member: str, cancel: Event | None) -> None:
        # A hung broker must leave time to try another one within the session.
        timeout = min(self._connection.request_timeout, max(self._session / 6, 0.5))
        request = pb.HeartbeatRequest(topic=self._topic, group=self._group, member=member)
        with self._watching_eviction(member) as sent_at:
            response = self._connection.call(_HEARTBEAT, request, cancel=cancel, attempt_timeout=timeout)
            with self._lock:
                self._state.renew(Lease(member, sent_at, response.alive_ms / 1000))

    def _keep_alive(self, left: Event) -> None:
        while not left.wait(self._session / 12) and not self._connection.closed:
            with self._lock:
                member, due = self._state.id, self._state.needs_heartbeat(self._now())
            if due:
                # If this keeps failing, the lease expires and the loop gets the error.
                with contextlib.suppress(MalachiError):
                    self._heartbeat(member, left)

    @contextlib.contextmanager
    def _watching_eviction(self, member: str) -> Iterator[float]:
        """Yield the time before a member's call, and end the membership if the call says so."""
        with self._lock:
            sent_at = self._now()
        try:
            yield sent_at
        except MalachiError as error:
            if not member or error.reason != Reason.MEMBER_GONE:
                raise
            with self._lock:
                self._evicted |= self._state.lose(member)

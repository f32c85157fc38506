"""The driver of a group member: it performs the steps that the state machine chooses."""

import contextlib
import math
import random
import secrets
import socket
import sys
import time
from collections.abc import Callable
from typing import ClassVar, Literal

from connectrpc.code import Code

from ._base import BaseClient, connection_of
from ._codec import FetchedPage
from ._connection import GET_ROUTES, method
from ._consumer import Start, start_position
from ._errors import MalachiError, check_callbacks, check_count, check_range, check_type, invalid
from ._fetch import get_cursor, report_page, suggests_backlog
from ._member import Config, Page, Shape, Step
from ._membership import Membership, locate_records
from ._process import check_fork, reset_after_fork
from ._producer import BaseProducer
from ._records import Record, logger
from ._wait import Cancel, When, raise_if_canceled
from ._workers import Workers
from .v1 import group_pb as pb
from .v1.admin_pb import DescribeTopicRequest, DescribeTopicResponse, Range
from .v1.common_pb import Encoding, Gap, PageRequest, Reason
from .v1.fetch_pb import FetchResponse
from .v1.produce_pb import GetRoutesRequest

_DESCRIBE_GROUP = method("GroupService", "DescribeGroup", pb.DescribeGroupRequest, pb.DescribeGroupResponse)
_DESCRIBE_TOPIC = method("AdminService", "DescribeTopic", DescribeTopicRequest, DescribeTopicResponse)

_EVICTED = "was evicted (likely cause: a blocked event loop or process, or no connection, for longer than the session)"


class BaseGroupConsumer:
    """Reads a topic as a member of a consumer group: at least once, and in order per key.

    A loop joins the group. The end of the `with` statement leaves it, or without one, the end of
    the loop. A record is processed once the loop's body has finished for it. After `break`, an
    exception or a cancellation, the current record is redelivered. Only `stop` may be called from
    another thread or task.

    Without `with`, if the loop ends with records that need a manual commit, the member leaves only
    with `commit` or `close`.

    Args:
        start: The start position of a new group.
        name: A static identity. A restart under the same name gets its ranges back immediately.
        session: An unreachable member loses its ranges after this many seconds.
        on_lost: Called when uncommitted records will be redelivered, as after an eviction. The
            loop continues.
        commit: With "manual", only `commit` commits.
        commit_every: The time between automatic commits, in seconds.
        before_commit: Makes the output of the processed records durable. If it raises, they are
            redelivered, and the loop raises its exception.
        exit_at_end: End the loop after the records that were acknowledged before it began.
        max_records: The size of a page. The default is 500, or more while a loop over single
            records waits for a backlog.

    The other arguments are those of `BaseConsumer`.
    """

    _client_type: ClassVar[type[BaseClient]]

    def __init__(
        self,
        client: BaseClient,
        topic: str,
        group: str,
        *,
        start: Start = "earliest",
        name: str | None = None,
        session: float = 30,
        on_lost: Callable[[], object] | None = None,
        commit: Literal["auto", "manual"] = "auto",
        commit_every: float = 1,
        before_commit: Callable[[], object] | None = None,
        exit_at_end: bool = False,
        max_records: int | None = None,
        max_bytes: int = 1 << 20,
        fail_on_gap: bool = False,
        on_gap: Callable[[Gap], object] | None = None,
        decode: bool = False,
        cancel: Cancel | None = None,
    ) -> None:
        check_type("group", group, str, "a string")
        check_type("name", name, str | None, "a string")
        check_range("session", session, 1, 600)
        check_range("commit_every", commit_every, 0, math.inf)
        self._may_grow = max_records is None
        max_records = 500 if max_records is None else max_records
        check_count("max_records", max_records, 0)
        check_count("max_bytes", max_bytes, 0)
        check_callbacks(on_lost=on_lost, before_commit=before_commit, on_gap=on_gap)
        if commit not in ("auto", "manual"):
            raise invalid(f'commit is {commit!r}: use "auto" or "manual"')
        self._client = client
        self._connection = connection_of(client, self._client_type, topic)
        self._runtime = self._connection.runtime
        self._topic, self._group, self._name = topic, group, name
        self._config = Config(session, commit_every, manual=commit == "manual", can_flush=before_commit is not None)
        self._on_lost = on_lost
        self._before_commit = before_commit
        self._on_gap = on_gap
        self._exit_at_end = exit_at_end
        self._cancel = cancel
        self._cancel_or_stop = When(lambda: self._stopping or bool(cancel and cancel.is_set()))
        self._template = pb.PollRequest(
            topic=topic,
            group=group,
            start=start_position(start),
            session_ms=round(session * 1000),
            max_records=max_records,
            max_bytes=max_bytes,
            fail_on_gap=fail_on_gap,
            want_at_tail=exit_at_end,
            encoding=Encoding.DATA,
            decode=decode,
        )
        self._closed = self._stopping = self._in_with = False
        self._end = ""  # with exit_at_end, where the latest loop ends
        self._idle_polls = 0  # in a row, that did not move the cursor
        self._stalls = 0  # how often records were abandoned since the last manual commit
        reset_after_fork(self)

    def _reset(self) -> None:
        # With a name, a retried join replaces the member whose response was lost.
        self._template.name = self._name or f"{socket.gethostname()[:200]}-{secrets.token_hex(8)}"
        self._current = Membership(self._connection, self._template, self._config)
        self._loop = object()  # identifies the latest loop
        self._transactional_loop: object = None  # only its transactions may commit its records
        self._workers: Workers | None = None  # while `handle` runs concurrently
        self._dropped = False  # the last delivered records can no longer be committed
        self._lingering = False  # the loop has ended, and the membership remains only for a commit
        self._last_clear = BaseProducer._last_clear  # when the member last held no record

    def stop(self) -> None:
        """End the loop after the current record, page or batch. A shutdown repeats no record."""
        self._stopping = True  # one assignment, so that a signal handler may call it

    async def _begin_loop(self, loop: object) -> None:
        check_fork()
        if self._workers:
            raise MalachiError(Code.FAILED_PRECONDITION, "another loop is using this consumer")
        self._current.drop_ahead()  # this loop can have another end and page size
        if self._lingering:
            with contextlib.suppress(MalachiError):  # the join replaces that member
                await self._leave(None)
        self._loop, self._end = loop, ""
        with self._current.lock:
            self._current.state.resume()

    def _drop_delivery(self, loop: object) -> None:
        """Keep a later commit from including a record for which the loop's body may have raised."""
        if loop is self._loop:
            with self._current.lock:
                self._current.state.drop_delivery()

    async def _end_loop(self, loop: object, cause: BaseException | None, *, leaves: bool = False) -> None:
        # Otherwise the heartbeats would keep the ranges of a member that nobody reads.
        leaves |= not self._in_with or (self._stopping and cause is None and not self._config.manual)
        if loop is not self._loop or sys.is_finalizing():
            return
        self._drop_delivery(loop)
        failed = cause is not None and not isinstance(cause, GeneratorExit)
        if leaves and self._config.manual and self._current.state.needs_flush and not failed:
            self._lingering = True
            self._current.stop_heartbeats()
        elif leaves:
            await self._leave(cause)

    def _check_loop(self, loop: object) -> None:
        raise_if_canceled(self._cancel)
        if loop is not self._loop:  # two loops would mark each other's records as processed
            raise MalachiError(Code.FAILED_PRECONDITION, "another loop is using this consumer")

    def _finish_delivery(self, loop: object, shape: Shape) -> list[Record] | None:
        """Return the next delivery if it is at hand, as it is for most records."""
        if self._cancel is not None or loop is not self._loop:
            self._check_loop(loop)  # the loop's body may have given up after a cancellation
        current = self._current
        usual = shape.records == 1 and not self._stopping and not self._runtime.must_share()
        with current.lock:
            if usual and (records := current.state.advance(current.now())):
                return records
            current.state.finish()
        return None

    async def _next_delivery(self, loop: object, shape: Shape) -> list[Record] | None:
        """Return None at the end of the loop."""
        while not self._closed and not (self._workers and self._workers.halted):
            if self._runtime.must_share():
                await self._runtime.share()
            self._check_loop(loop)
            current = self._current
            with current.lock:
                if not current.state.holds_records:
                    self._last_clear = BaseProducer._last_clear
                step = current.state.next(current.now(), shape, stopping=self._stopping)
                if step is Step.DELIVER:
                    self._dropped = False
                    return current.state.deliver(shape)
            if step is Step.STOP:
                break
            if self._workers:
                await self._tend_workers(self._workers, step, current)
            if step is Step.FLUSH:
                await self._flush(current)
                continue
            try:
                await self._perform(step, current, shape)
            except MalachiError as error:
                if error.code != Code.CANCELED or not self._stopping:
                    raise
                if not current.state.tasks.window:  # or the next steps finish them
                    break
        return None

    async def _tend_workers(self, workers: Workers, step: Step, current: Membership) -> None:
        workers.start_tasks(current)  # a withdrawn revocation frees parked tasks
        if step is Step.REJOIN:  # a redelivery must not overlap
            await workers.drain()
        elif step is Step.AWAIT_TASKS and self._stopping:
            await workers.wait_for_change(1, self._cancel)
        elif step is Step.AWAIT_TASKS:
            with current.lock:
                seconds = min(current.state.wait_limit(current.now()), 1)
            await workers.wait_for_change(seconds, self._cancel_or_stop)

    async def _perform(self, step: Step, current: Membership, shape: Shape) -> None:
        cancel = self._cancel_or_stop
        match step:
            case Step.POLL:
                await self._poll(current, shape)
            case Step.COMMIT:
                await current.commit(cancel)
            case Step.RELEASE:
                await current.commit(cancel, release=True)
            case Step.HEARTBEAT:
                await current.heartbeat(cancel)
            case Step.REWIND:
                await self._rewind(current)
            case Step.ABANDON:
                await self._rewind(current)
                await self._resolve_stall()
            case Step.REJOIN:
                await self._prepare_rejoin()

    async def _poll(self, current: Membership, shape: Shape) -> None:
        state, cancel = current.state, self._cancel_or_stop
        if not state.id:  # discover the other brokers
            await self._connection.call(GET_ROUTES, GetRoutesRequest(topic=self._topic), cancel=cancel)
        if self._exit_at_end and not self._end:
            self._end = await get_cursor(self._connection, self._topic, start_position("latest"), cancel)
        with current.lock:
            request, wait = state.start_poll(), state.wait_limit(current.now())
        if self._exit_at_end:  # it only repeats a poll while it waits for other members
            await self._runtime.sleep(min(self._idle_polls / 10, 1, wait), cancel)
            wait = 0
        ahead = await current.take_ahead(cancel)
        request, polled = ahead or (request, await current.poll(request, self._end, wait, cancel))
        if not polled:
            return
        fetched = polled.page or FetchedPage(FetchResponse(cursor=request.cursor), [])
        response, page = polled.message, fetched.message
        self._idle_polls = self._idle_polls + 1 if page.cursor == request.cursor else 0
        await report_page(self._runtime, page, self._on_gap)
        records = fetched.records
        last = self._exit_at_end and bool(page.at_tail) and not (response.assignment and response.assignment.coming)
        accepted = Page(page.cursor, records, locate_records(fetched), bool(page.gaps), response.split_pending, last)
        accepted.generation = response.assignment.generation if response.assignment else 0
        with current.lock:
            state.accept_page(request, response.member, accepted, current.now())
        if not request.member:
            current.start_heartbeats()
        if page.server or not request.member:
            current.move(page.server or None)
        if suggests_backlog(records, self._template.max_records, self._template.max_bytes):
            current.start_ahead(self._end, may_grow=self._may_grow and shape.records == 1)
            await self._runtime.share()  # sends it, even if the loop's body never waits

    async def _flush(self, current: Membership, *, with_delivered: bool = False) -> None:
        """The member holds its lease."""
        try:
            if self._before_commit:
                await self._runtime.resolve(self._before_commit())
                if self._last_clear is not BaseProducer._last_clear:
                    message = "a producer's failure was cleared, so output may be lost: read the records again"
                    raise MalachiError(Code.ABORTED, message)
        except BaseException:  # a second call might succeed without the output that this one lost
            with current.lock:
                current.state.rewind()
            self._dropped = True
            raise
        with current.lock:
            if with_delivered:
                current.state.finish()
            current.state.mark_flushed()

    async def _commit(self) -> None:
        check_fork()
        if self._workers:
            raise invalid("a concurrent handle commits by itself: do not call commit")
        if self._transactional_loop is self._loop:
            raise invalid("process commits each batch with its output: do not call commit")
        current, state = self._current, self._current.state
        if not self._dropped and not state.id:
            return
        if not self._dropped and await current.confirm_lease(self._cancel):
            if not self._config.manual and state.holds_records:
                await self._flush(current, with_delivered=True)
            else:
                with current.lock:
                    state.finish()
                    state.mark_flushed()
            self._stalls = 0
            if await current.commit(self._cancel):
                if self._lingering:
                    with contextlib.suppress(MalachiError):  # the session expires
                        await self._leave(None)
                return
        message = "the member no longer holds these records: they are redelivered"
        raise MalachiError(Code.FAILED_PRECONDITION, message, reason=Reason.MEMBER_GONE)

    async def _close(self, cause: BaseException | None) -> None:
        self._runtime.check_caller()
        self._closed = True
        await self._leave(cause)

    async def _leave(self, cause: BaseException | None) -> None:
        """End the membership. `cause` is the exception that ended the work, if any."""
        check_fork()
        current, state, connection = self._current, self._current.state, self._connection
        limit = min(connection.retry_timeout, connection.request_timeout if cause else self._config.session)
        deadline = time.monotonic() + limit
        try:
            try:
                if state.needs_flush and not self._config.manual:
                    overdue = When(lambda: time.monotonic() >= deadline)
                    if not self._before_commit or await current.confirm_lease(overdue):
                        await self._flush(current)
            finally:
                self._replace_membership(current)
                await current.leave(limit)
            if state.lost:
                await self._report_loss(_EVICTED)
        except Exception as error:
            if cause is None:
                raise
            # It must not hide why the loop ended. The session expires in any case.
            logger.warning("could not commit and leave group %s: %s", self._group, error)

    def _replace_membership(self, old: Membership) -> None:
        old.stop_heartbeats()
        if self._current is old:
            self._dropped |= old.state.holds_records
            self._lingering = False
            self._current = Membership(self._connection, self._template, self._config)

    async def _report_loss(self, what: str) -> None:
        if self._on_lost:
            await self._runtime.resolve(self._on_lost())
        else:
            logger.warning("a member of group %s %s: uncommitted records are redelivered", self._group, what)

    async def _prepare_rejoin(self) -> None:
        self._replace_membership(self._current)
        await self._report_loss(_EVICTED)
        # Two consumers with one name would evict each other forever.
        if self._name and any(member.name == self._name for member in (await self._describe_group()).members):
            message = f"another consumer has joined under the name {self._name}: give each its own name"
            raise MalachiError(Code.FAILED_PRECONDITION, message, reason=Reason.MEMBER_GONE)

    async def _rewind(self, current: Membership) -> None:
        with current.lock:
            redelivers = current.state.holds_records
            current.state.rewind()
        if redelivers:
            await self._report_loss("returned to its last commit")

    async def _resolve_stall(self) -> None:
        """Leave until the group has passed a merge, if abandoning records was not enough.

        A merged range is assigned only when both parents are committed, so two members that each
        wait for more records before they commit would deadlock.
        """
        self._stalls += 1
        if self._stalls == 1 or random.randrange(2):  # random, so that they do not always leave together
            return
        self._stalls, session = 0, self._config.session
        with contextlib.suppress(MalachiError):  # the session expires
            await self._leave(None)
        deadline = time.monotonic() + 10 * session
        while time.monotonic() < deadline and not await self._has_passed_merge():
            await self._runtime.sleep(session * random.uniform(1 / 8, 1 / 4), self._cancel_or_stop)

    async def _has_passed_merge(self) -> bool:
        """Report whether the group has no position in a retired range, or no members."""
        with contextlib.suppress(MalachiError):
            group, page = await self._describe_group(), PageRequest(page_size=1000)
            held = {position.range for position in group.positions} if group.members else set()
            while True:
                request = DescribeTopicRequest(name=self._topic, page=page)
                topic = await self._connection.call(_DESCRIBE_TOPIC, request, cancel=self._cancel_or_stop)
                if any(r.state != Range.State.ACTIVE and r.id in held for r in topic.ranges):
                    return False
                if not topic.next_page_token:
                    return True
                page.page_token = topic.next_page_token
        return False

    async def _describe_group(self) -> pb.DescribeGroupResponse:
        request = pb.DescribeGroupRequest(topic=self._topic, group=self._group)
        return await self._connection.call(_DESCRIBE_GROUP, request, cancel=self._cancel_or_stop)

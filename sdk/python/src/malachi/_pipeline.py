"""The exactly-once interface of a group member: one transaction for each page."""

import contextlib
import sys
from collections.abc import Callable

from ._errors import MalachiError, invalid
from ._grouploop import BaseGroupConsumer
from ._member import Shape
from ._records import Record
from ._transaction import Output
from ._wait import backoff
from .v1.common_pb import Reason
from .v1.transaction_pb import TransactPosition

type ProcessHandler = Callable[[list[Record], Output], object]


async def process_pages(member: BaseGroupConsumer, handler: ProcessHandler) -> None:
    """The member passes a page's cursor to the group only after `_finish_delivery`."""
    if not callable(handler):
        raise invalid(f"handler is of type {type(handler).__name__}: use a function")
    if member._config.manual or member._config.can_flush:
        raise invalid('process commits with its output: remove commit="manual" and before_commit')
    loop, shape, cause, failures = object(), Shape(sys.maxsize), None, 0
    await member._begin_loop(loop)
    member._transactional_loop = loop
    try:
        while batch := await member._next_delivery(loop, shape):
            if await _transact_page(member, handler, batch):
                failures = 0
                member._finish_delivery(loop, shape)
            else:
                failures += 1
                with contextlib.suppress(MalachiError):  # the next step reports a cancellation
                    await member._runtime.sleep(backoff(failures), member._cancel_or_stop)
    except BaseException as error:
        cause = error
        raise
    finally:
        member._transactional_loop = None
        await member._end_loop(loop, cause, leaves=True)


async def _transact_page(member: BaseGroupConsumer, handler: ProcessHandler, batch: list[Record]) -> bool:
    """Return False if it has ended the membership: only the group knows where to continue."""
    current, transactor = member._current, member._client._transactor
    with current.lock:
        request = current.state.build_request()
    position = TransactPosition(topic=member._topic, group=member._group, member=request.member, cursor=request.cursor)
    handled = False
    try:
        with transactor.begin(position) as out:
            await member._runtime.resolve(handler(batch, out))
            handled = True
            await transactor.commit(out, member._cancel)
        return True
    except MalachiError as error:
        restarts = error.outcome_unknown or error.reason in (Reason.MEMBER_GONE, Reason.STALE_SEQUENCE)
        if not handled or not restarts or (member._cancel and member._cancel.is_set()):
            raise
        failure = error
    with contextlib.suppress(MalachiError):  # the next join replaces the member
        await current.leave(min(member._connection.retry_timeout, member._connection.request_timeout))
        if failure.reason == Reason.MEMBER_GONE:
            current.state.lost = True  # the next step reports the eviction
            return False
    member._replace_membership(current)
    await member._report_loss(f"could not confirm a transaction ({failure})")
    return False

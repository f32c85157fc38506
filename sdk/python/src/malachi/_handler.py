"""The handler interface of a group member: retries and dead letters."""

import math
import signal
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass

from connectrpc.code import Code

from ._connection import GET_ROUTES
from ._errors import MalachiError, check_count, check_range, check_type, invalid
from ._grouploop import BaseGroupConsumer
from ._member import Shape
from ._membership import Membership
from ._producer import BaseProducer
from ._records import NO_DECODED_LETTERS, Record, encode_dead_letter, logger
from ._runtime import NotAwaitedError
from ._scheduler import Slice
from ._search import Precaution
from ._wait import Throttle, raise_if_canceled
from ._workers import Backoff, Workers
from .v1.produce_pb import GetRoutesRequest

_CRASHED = "the process ended while it handled this record, or sent no heartbeat within the session timeout"


@dataclass
class _Attempts:
    """The state of a record between its attempts."""

    record: Record
    made: int  # including crashes
    delay: float  # after the next failure
    handled: bool = False


class Handling:
    """One call of `handle`."""

    def __init__(
        self,
        member: BaseGroupConsumer,
        handler: Callable[[Record], object],
        max_attempts: int,
        min_backoff: float,
        max_backoff: float,
        dead_letter_topic: str | None,
        concurrency: int,
    ) -> None:
        check_count("concurrency", concurrency, 1, 1024)
        check_count("max_attempts", max_attempts, 1, math.inf)
        check_range("min_backoff", min_backoff, 0, math.inf)
        check_range("max_backoff", max_backoff, 0, math.inf)
        check_type("dead_letter_topic", dead_letter_topic, str | None, "a string")
        if not callable(handler):
            raise invalid(f"handler is of type {type(handler).__name__}: use a function")
        if member._config.manual:
            raise invalid('handle commits automatically: remove commit="manual"')
        if dead_letter_topic == member._topic:
            raise invalid("dead_letter_topic is the topic that the member reads: use another")
        if dead_letter_topic and member._template.decode:
            raise invalid(NO_DECODED_LETTERS)
        if concurrency > 1 and member._config.can_flush:
            raise invalid("concurrent handlers must wait for their own output: remove before_commit")
        self._workers = Workers(member._runtime) if concurrency > 1 else None
        self._shape = Shape(1, handlers=concurrency)
        self._member = member
        self._handler = handler
        self._max_attempts = max_attempts
        self._min_backoff, self._max_backoff = min_backoff, max_backoff
        self._topic = dead_letter_topic
        self._producer = BaseProducer(member._client, dead_letter_topic, lanes=1) if dead_letter_topic else None
        self._log = Throttle(10)
        # Per range, the ID of the last announced record for which the handler succeeded.
        self._succeeded: dict[Slice, str] = {}

    async def run(self) -> None:
        member, cause = self._member, None
        loop = object()
        await member._begin_loop(loop)
        member._workers = self._workers
        try:
            if await self._check_topic():
                await self._handle_records(loop)
        except BaseException as error:
            cause = error
            raise
        finally:
            try:
                if self._workers:  # heartbeats continue meanwhile
                    await self._workers.close(cause)
            finally:
                member._workers = None
                self._log_dead_letters(self._log.take())
                if self._producer:
                    self._producer._abort()
                # If the member ended without leaving, an announced record would count as a crash.
                await member._end_loop(loop, cause, leaves=True)

    async def _handle_records(self, loop: object) -> None:
        member, workers = self._member, self._workers
        records, shape = None, self._shape
        while records := records or await member._next_delivery(loop, shape):
            current, record = member._current, records.pop()
            precaution = await self._choose_precaution(current, record) if current.state.search.is_active else None
            if workers and workers.halted:
                break
            crashes = await self._take_precaution(current, precaution) if precaution else 0
            if crashes is not None and workers and precaution is not Precaution.ANNOUNCE:
                self._add_task(workers, current, record)
            elif crashes is not None and await self._process(current, record, crashes):
                records = member._finish_delivery(loop, shape)
            elif member._stopping:
                break
        if workers:
            workers.halted = True
            await workers.drain()

    async def _choose_precaution(self, current: Membership, record: Record) -> Precaution | None:
        if not self._producer:
            return None
        with current.lock:
            precaution = current.state.next_precaution(record.append_time.timestamp(), current.now())
        if not precaution or not self._workers:
            return precaution
        # A precaution commits the earlier records, and traces only a record that runs alone.
        await self._workers.drain()
        with current.lock:
            return precaution if current.state.can_run_alone else Precaution.CHECKPOINT

    def _add_task(self, workers: Workers, current: Membership, record: Record) -> None:
        """Hand the delivered record to the workers."""
        member, attempts = self._member, _Attempts(record, 0, self._min_backoff)

        async def job() -> Backoff | bool:
            # It may have waited for its key, or for a backoff.
            raise_if_canceled(member._cancel)
            if member._current is not current or not await current.confirm_lease(member._cancel):
                return False
            result = await self._try_record(current, attempts)
            raise_if_canceled(member._cancel)  # the handler may have given up because of it
            return result

        size = len(record.key or b"") + len(record.value) + sum(len(name) + len(data) for name, data in record.headers)
        with current.lock:
            current.state.detach(record.key, size, job)
        workers.start_tasks(current)

    def _is_stop(self, error: MalachiError) -> bool:
        return error.code == Code.CANCELED and self._member._stopping

    async def _check_topic(self) -> bool:
        """Fail now if the dead-letter topic is missing. Return False after `stop`."""
        try:
            if self._topic:
                request = GetRoutesRequest(topic=self._topic)
                await self._member._connection.call(GET_ROUTES, request, cancel=self._member._cancel_or_stop)
        except MalachiError as error:
            if self._is_stop(error):
                return False
            raise
        return True

    async def _process(self, current: Membership, record: Record, crashes: int) -> bool:
        """Make all attempts in place. Return False to give up, after `stop` or an eviction."""
        announced, can_flush = current.state.search.announced, self._member._config.can_flush
        # The group counts an eviction as a crash. Buffered output may have been discarded with it.
        if crashes and announced and self._succeeded.get(announced) == record.id and not can_flush:
            return True
        attempts = _Attempts(record, crashes, self._min_backoff)
        while isinstance(result := await self._try_record(current, attempts), Backoff):
            if not await self._pause(current, result.seconds):
                return False
        if announced and attempts.handled:
            self._succeeded[announced] = record.id
        return result

    async def _try_record(self, current: Membership, attempts: _Attempts) -> Backoff | bool:
        """Make the next attempt, as a `Job` does. After the last one, store the dead letter."""
        member, record, failure = self._member, attempts.record, None
        if attempts.made < self._max_attempts:
            attempts.made += 1
            if (failure := await self._attempt(record)) is None:
                attempts.handled = True
                return True
            raise_if_canceled(member._cancel)
        if attempts.made < self._max_attempts:
            seconds = min(attempts.delay, self._max_backoff)
            attempts.delay = 2 * seconds
            return False if member._stopping else Backoff(seconds)
        if not self._producer:
            # The exception is the application's, so only the log can name the record.
            text = "record %s of topic %s failed %d times in group %s, and stays uncommitted"
            logger.error(text, record.id, member._topic, attempts.made, member._group)
            raise failure or AssertionError("only a member with a dead-letter topic counts crashes")
        if not await current.confirm_lease(member._cancel):
            return False
        await self._send_dead_letter(self._producer, record, attempts.made, _CRASHED if failure is None else failure)
        return True

    async def _attempt(self, record: Record) -> Exception | None:
        member, tracer = self._member, self._member._client._tracer
        try:
            with tracer.process(member._topic, member._group, record) if tracer else nullcontext():
                await member._runtime.resolve(self._handler(record))
        except NotAwaitedError:
            raise
        except SystemExit as error:
            if self._producer and not _is_shutdown(error):
                # The group counts a crash only if the member does not leave, here or in `close`.
                member._replace_membership(member._current)
            raise
        except Exception as error:
            return error
        return None

    async def _pause(self, current: Membership, seconds: float) -> bool:
        """Wait before a retry, and return whether it may happen."""
        member = self._member
        try:
            await member._runtime.sleep(seconds, member._cancel_or_stop)
            return await current.confirm_lease(member._cancel_or_stop)
        except MalachiError as error:
            if self._is_stop(error):
                return False
            raise

    async def _take_precaution(self, current: Membership, precaution: Precaution) -> int | None:
        """Return how often the delivered record has crashed a member, or None to give it up."""
        member = self._member
        if current.state.needs_flush:
            await member._flush(current)
        try:
            response = await current.commit(member._cancel_or_stop, attempt=precaution is Precaution.ANNOUNCE)
            return response.crashes if response and await current.confirm_lease(member._cancel_or_stop) else None
        except MalachiError as error:
            if self._is_stop(error):
                return None
            raise

    async def _send_dead_letter(
        self, producer: BaseProducer, record: Record, attempts: int, cause: Exception | str
    ) -> None:
        member = self._member
        letter, size = encode_dead_letter(member._topic, member._group, record, attempts, cause)
        await producer._send(letter, size, record.key, member._cancel)
        self._log_dead_letters(self._log.add())

    def _log_dead_letters(self, count: int) -> None:
        if count:
            logger.warning("group %s sent %d records to dead-letter topic %s", self._member._group, count, self._topic)


def _is_shutdown(error: SystemExit) -> bool:
    """Signal handlers raise inside the running handler, so only the status tells them apart."""
    return error.code in (None, 0, *range(129, 128 + signal.NSIG))

"""The producer: a bounded buffer, and one worker for each lane that has records."""

import contextlib
import copy
import inspect
import math
import re
import secrets
import threading
import time as clock
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import ClassVar, Self

from connectrpc.code import Code

from ._base import AsyncClientBase, BaseClient, SyncClientBase, connection_of
from ._codec import ProduceBatch
from ._compression import Compressor
from ._connection import GET_ROUTES, method
from ._errors import MalachiError, canceled, check_count, check_range, from_produce_error, invalid
from ._lane import Evidence, Expire, Lane, Outcome, Send, Wait
from ._process import call_at_exit, check_fork, reset_after_fork
from ._records import NO_VALUE, Data, Headers, OutgoingRecord, encode_record, find_refusal, logger
from ._runtime import THREADS, run
from ._tracer import EndSpan, trace_record
from ._wait import Cancel, Throttle, When, backoff, raise_if_canceled
from .v1.common_pb import Reason
from .v1.produce_pb import GetRoutesRequest, ProduceRequest, ProduceResponse

_PRODUCE = method("ProduceService", "Produce", ProduceBatch, ProduceResponse)

_ROUTES_MAX_AGE = 60

type OnResult = Callable[[MalachiError | None], object]


@dataclass(slots=True)
class _Pending:
    record: OutgoingRecord
    size: int
    on_result: OnResult | None
    end_span: EndSpan | None = None
    # It is large, and the topic's limit is not known to allow it.
    is_unchecked: bool = False


class _Attempt:
    """One request. Until it is done, the outcome of its records is unknown."""

    def __init__(self, step: Send[_Pending]) -> None:
        self.step = step
        self.faults: list[MalachiError | None] = [canceled(outcome_unknown=True)] * len(step.items)
        self.done = False
        self.evidence = Evidence()


@dataclass(eq=False)
class _Track:
    """A lane and its worker."""

    lane: Lane[_Pending, MalachiError]
    # The broker's deduplication key. It is never reused, so neither is a sequence.
    producer: str = field(default_factory=lambda: secrets.token_hex(16))
    # Added to the lane's sequences, to keep keyless records in the client's zone.
    skipped: int = 0
    # The sequence of the batch whose results are not yet reported.
    working: float = math.inf
    is_alive: Callable[[], bool] | None = None
    # Identifies the worker that performs the lane's steps. If a signal interrupts the start of a
    # thread, `is_alive` misses it, and a second one starts.
    owner: object = None
    idle: bool = False
    # The requests in the background, by sequence.
    flights: dict[int, _Attempt] = field(default_factory=dict)


@dataclass(eq=False)
class _Flush:
    failure: MalachiError | None


# The producers that have buffered records, or failures that are not logged yet.
_unfinished: set[BaseProducer] = set()


class BaseProducer:
    """Writes records to a topic in batches, in order per key, and without duplicates.

    After a fork, the child's producer is empty: the parent sends the records that it had buffered.

    Args:
        lanes: Independent streams. Each key stays in one lane, as do all keyless records.
        max_batch_bytes: The size of a request. The default fits the body limit of a default nginx.
        max_buffered_bytes: `send` and `enqueue` wait while this much is unacknowledged.
        compress: Compress requests while that makes them smaller.
    """

    _client_type: ClassVar[type[BaseClient]] = BaseClient
    # Replaced whenever any producer's failure is cleared. A group member cannot tell which
    # producers have its output.
    _last_clear: ClassVar[object] = object()

    def __init__(
        self,
        client: BaseClient,
        topic: str,
        *,
        lanes: int = 2,
        max_batch_bytes: int = 960 << 10,
        max_buffered_bytes: int = 32 << 20,
        compress: bool = True,
    ) -> None:
        check_count("lanes", lanes, 1, 64)
        check_range("max_batch_bytes", max_batch_bytes, 1, 4 << 20)
        check_range("max_buffered_bytes", max_buffered_bytes, 1, math.inf)
        self._connection = connection_of(client, self._client_type, topic)
        self._runtime = self._connection.runtime
        self._tracer = client._tracer
        self._topic = topic
        self._lane_count = lanes
        self._max_batch_bytes = max_batch_bytes
        self._max_buffered_bytes = max_buffered_bytes
        self._compressor = Compressor(self._runtime) if compress else None
        self._record_limit = 0  # of the topic, as last reported
        self._routes_expire_at = 0.0
        self._closed = False
        self._aborted = False
        reset_after_fork(self)

    def _reset(self) -> None:
        _unfinished.discard(self)
        self._changed = self._runtime.monitor()  # guards the following
        timeout = self._connection.retry_timeout
        self._tracks = [
            _Track(Lane(max_bytes=self._max_batch_bytes, max_records=8192, timeout=timeout, backoff=backoff))
            for _ in range(self._lane_count)
        ]
        self._buffered_bytes = 0
        self._failure: MalachiError | None = None  # the first that nobody observed
        self._unlogged: MalachiError | None = None  # the latest, until it is logged
        self._failure_log = Throttle(10)
        self._flushes: set[_Flush] = set()

    def clear_failure(self) -> MalachiError | None:
        """Return the failure that makes every flush fail, and let later flushes succeed again.

        A group member with `before_commit` that holds unflushed records still fails, because their
        output may be lost.
        """
        with self._changed.lock:
            if self._failure:
                BaseProducer._last_clear = object()
            failure, self._failure = self._failure, None
        return failure

    async def _send(self, record: OutgoingRecord, size: int, key: Data | None, cancel: Cancel | None) -> None:
        results: list[MalachiError | None] = []
        abandoned = False

        def on_result(error: MalachiError | None) -> None:
            with self._changed.lock:
                results.append(error)
                if error and abandoned:
                    self._note_unobserved(error, 1)

        buffered = False
        try:
            await self._add(self._prepare(record, size, cancel, on_result), key, cancel)
            buffered = True
            await self._changed.wait_until(lambda: bool(results), cancel)
        except BaseException as error:
            with self._changed.lock:
                abandoned = True
                if results and results[0]:
                    self._note_unobserved(results[0], 1)
            if buffered and isinstance(error, MalachiError):
                error.outcome_unknown = True
            raise
        if results[0]:
            raise results[0]

    def _prepare(
        self, record: OutgoingRecord, size: int, cancel: Cancel | None, on_result: OnResult | None
    ) -> _Pending:
        check_fork()
        if cancel is not None:
            raise_if_canceled(cancel)
        if on_result is not None and (not callable(on_result) or inspect.iscoroutinefunction(on_result)):
            raise invalid("on_result must be a function that is not asynchronous")
        end_span = None
        if self._tracer:
            size, end_span = trace_record(self._tracer, self._topic, record, size)
        return _Pending(record, size, on_result, end_span, find_refusal(record, size, self._record_limit) is not None)

    async def _confirm_limit(self, pending: _Pending, cancel: Cancel | None) -> None:
        """Raise if the topic refuses a large record. Its limit may just have been raised."""
        request = GetRoutesRequest(topic=self._topic, confirm_limit=True)
        routes = await self._connection.call(GET_ROUTES, request, cancel=cancel)
        self._record_limit = routes.record_max_bytes
        if refusal := find_refusal(pending.record, pending.size, routes.record_max_bytes):
            raise refusal
        pending.is_unchecked = False

    def _has_room(self, pending: _Pending) -> bool:
        # A record larger than the whole buffer is admitted alone.
        return self._buffered_bytes <= 0 or self._buffered_bytes + pending.size <= self._max_buffered_bytes

    def _try_add(self, pending: _Pending, key: Data | None) -> bool:
        if pending.record.to_partition is not None:
            place = pending.record.to_partition
        else:
            place = zlib.crc32(key.encode() if isinstance(key, str) else key or b"")
        track = self._tracks[place % self._lane_count]
        with self._changed.lock:
            if self._closed or pending.is_unchecked or not self._has_room(pending):
                return False
            newest = track.lane.newest
            # KeyboardInterrupt can come at any point, so nothing counts the record before this.
            track.lane.add(pending, pending.size, clock.monotonic())
            self._buffered_bytes += pending.size
            if track.lane.newest != newest or not track.is_alive or track.idle:
                self._wake(track)
        return True

    async def _add(self, pending: _Pending, key: Data | None, cancel: Cancel | None) -> None:
        try:
            if pending.is_unchecked and not self._closed:
                await self._confirm_limit(pending, cancel)
            while not self._try_add(pending, key):
                if self._closed:
                    raise MalachiError(Code.FAILED_PRECONDITION, "the producer is closed: create another")
                self._wake_all()
                await self._changed.wait_until(lambda: self._closed or self._has_room(pending), cancel)
        except BaseException as error:
            if pending.end_span:
                pending.end_span(error)
            raise

    def _wake(self, track: _Track) -> None:
        """Make sure that a lane has a worker, and that it is awake. The caller holds the lock."""
        _unfinished.add(self)
        call_at_exit(_finish_all)
        if not track.is_alive or not track.is_alive():
            try:
                track.is_alive = self._runtime.spawn(
                    lambda: self._work(track, self._runtime.linger),
                    "malachi-producer",
                    on_cancel=lambda: self._fail_remaining(track),
                )
            except RuntimeError:
                if self._runtime is not THREADS or threading.main_thread().is_alive():
                    raise
                run(self._work(track, 0))  # some versions of Python start no threads at exit
        if track.idle or track.flights:
            self._changed.notify()
            track.idle = False

    def _wake_all(self) -> None:
        """An interrupted enqueue may not have woken its lane."""
        with self._changed.lock:
            for track in self._tracks:
                if track.lane.oldest < math.inf:
                    self._wake(track)

    async def _flush(self, cancel: Cancel | None) -> None:
        check_fork()
        with self._changed.lock:
            newest = {track: track.lane.newest for track in self._tracks}
            flush = _Flush(self._failure)
            self._flushes.add(flush)

        def drained() -> bool:
            return all(min(track.working, track.lane.oldest) > last for track, last in newest.items())

        try:
            self._wake_all()
            await self._changed.wait_until(drained, cancel)
        except MalachiError as error:
            error.outcome_unknown = True
            raise
        finally:
            with self._changed.lock:
                self._flushes.discard(flush)
        if flush.failure:
            raise copy.copy(flush.failure) from flush.failure.__cause__  # each caller gets its own traceback

    async def _close(self, cancel: Cancel | None) -> None:
        check_fork()
        self._runtime.check_caller()
        with self._changed.lock:
            self._closed = True
            self._changed.notify()
        try:
            await self._flush(cancel)
        finally:
            self._abort()

    def _abort(self) -> None:
        """Make the workers fail the remaining records and end."""
        with self._changed.lock:
            self._closed = self._aborted = True
            self._changed.notify()
            self._log_failures(self._failure_log.take())

    async def _exit(self, cause: BaseException | None) -> None:
        try:
            await self._close(None)
        except MalachiError as error:
            if cause is None:
                raise
            # It must not replace the exception, which may be a request to exit.
            logger.error("could not write all records to topic %s: %s", self._topic, error)

    async def _work(self, track: _Track, linger: float) -> None:
        """Perform a lane's steps until it has been idle for `linger` seconds."""
        worker = object()
        with self._changed.lock:
            if track.owner:
                return
            track.owner = worker
        try:
            while not self._aborted and await self._perform_step(track, linger):
                pass
            if self._aborted and track.owner is worker:
                self._fail_remaining(track)
        finally:
            if track.owner is worker:
                track.owner = None

    def _fail_remaining(self, track: _Track) -> None:
        with self._changed.lock:
            track.working, track.is_alive = track.lane.oldest, None
            outcomes = track.lane.abort(canceled())
            track.flights.clear()
        self._settle(track, outcomes)

    async def _perform_step(self, track: _Track, linger: float) -> bool:
        """Return False if the worker must end."""
        lane = track.lane

        def has_work() -> bool:
            track.idle = lane.oldest == math.inf
            return not track.idle or self._closed

        await self._changed.wait_until(has_work, seconds=linger)
        with self._changed.lock:
            track.working, track.idle = lane.oldest, False
            step = lane.next(clock.monotonic(), pipelines=self._pipelines)
            if step is None:
                track.is_alive = track.owner = None
                return False
        match step:
            case Wait():
                await self._changed.wait_until(lambda: self._aborted, seconds=step.seconds)
            case Expire():
                error = MalachiError(Code.DEADLINE_EXCEEDED, "not sent: retry_timeout expired in the queue")
                self._settle(track, [Outcome(item, error) for item in step.items])
            case Send():
                await self._send_batch(track, step)
        return True

    async def _send_batch(self, track: _Track, step: Send[_Pending]) -> None:
        """Send a request once, and report the results that are final."""
        attempt = (track.flights.get(step.sequence) if step.after else None) or _Attempt(step)
        try:
            if step.after is None:
                await self._request(track, attempt)
            else:
                await self._await_flight(track, attempt)
        finally:
            with self._changed.lock:
                track.flights.pop(step.sequence, None)
                faults, now = attempt.faults, clock.monotonic()
                outcomes = track.lane.finish(faults, now, attempt.evidence)
            if len(outcomes) < len(faults) and (fault := next((f for f in faults if f and f.temporary), None)):
                self._connection.report_retry(f"a write to topic {self._topic}", step.opened_at, fault)
            self._settle(track, outcomes)

    @property
    def _pipelines(self) -> bool:
        """With a zone, each response chooses the next sequence."""
        return not self._connection.zone

    async def _await_flight(self, track: _Track, oldest: _Attempt) -> None:
        """Wait for a request in the background, and meanwhile send later ones."""
        newest = 0

        def has_changed() -> bool:
            return oldest.done or track.lane.newest != newest

        if not oldest.step.after:
            await self._start_flight(track, oldest)
        while not oldest.done:
            with self._changed.lock:
                newest = track.lane.newest
                step = None if self._aborted else track.lane.send_ahead(clock.monotonic())
            if step:
                await self._start_flight(track, _Attempt(step))
            else:
                await self._changed.wait_until(has_changed)

    async def _start_flight(self, track: _Track, attempt: _Attempt) -> None:
        track.flights[attempt.step.sequence] = attempt
        try:
            self._runtime.spawn(lambda: self._request(track, attempt), "malachi-produce")
        except RuntimeError:  # some versions of Python start no threads at exit
            await self._request(track, attempt)

    async def _request(self, track: _Track, attempt: _Attempt) -> None:
        step, faults, broker = attempt.step, attempt.faults, 0
        count, started = len(faults), clock.monotonic()
        try:
            await self._refresh_routes()
            request = ProduceRequest(topic=self._topic, allow_partial=True)
            request.producer, request.sequence = track.producer, step.sequence + track.skipped
            if step.after is not None:
                request.after_sequence = step.after and step.after + track.skipped
                request.broker = step.broker
            batch = ProduceBatch(request, [p.record for p in step.items])
            response = await self._connection.call(
                _PRODUCE, batch, retry_timeout=0, at_most_once=True, compressor=self._compressor, topic=self._topic
            )
            faults = _errors_by_record(response, count)
            broker = response.results[0].broker
            self._connection.report_warning(response.results[0].warning)
            # A resend must keep its sequence, so skip only after the whole batch is stored.
            if not any(faults) and not self._pipelines:
                track.skipped = max(track.skipped, response.results[0].next_sequence - step.sequence - 1)
            if any(fault and fault.code == Code.UNAVAILABLE for fault in faults):
                self._connection.fail_over()
        except MalachiError as error:
            faults = [error] * count
        except BaseException as error:  # a dead thread would leave callers waiting forever
            if self._runtime is not THREADS and not isinstance(error, Exception):
                raise
            logger.exception("unexpected error in a producer")
            faults = [MalachiError(Code.INTERNAL, repr(error), outcome_unknown=True)] * count
        finally:
            evidence = Evidence(
                conflict=all(f and f.reason == Reason.CONFLICT and not f.outcome_unknown for f in faults),
                superseded=any("superseded" in f.metadata for f in filter(None, faults)),
                slow=clock.monotonic() - started > self._connection.request_timeout / 10,
                broker=broker,
                invalid=_list_invalid(faults),
            )
            with self._changed.lock:
                attempt.faults, attempt.evidence = faults, evidence
                attempt.done = True
                if step.after is not None:
                    self._changed.notify()

    async def _refresh_routes(self) -> None:
        """Discover new brokers and the topic's limit, if they may have changed."""
        with self._changed.lock:
            if clock.monotonic() < self._routes_expire_at:
                return
            self._routes_expire_at = clock.monotonic() + _ROUTES_MAX_AGE
        try:
            routes = await self._connection.call(GET_ROUTES, GetRoutesRequest(topic=self._topic), retry_timeout=0)
        except MalachiError:
            return  # the write reports the failure, if it matters
        with self._changed.lock:
            self._record_limit = routes.record_max_bytes

    def _settle(self, track: _Track, outcomes: list[Outcome[_Pending, MalachiError]]) -> None:
        unobserved = []
        for outcome in outcomes:
            item = outcome.item
            error = outcome.fault.with_outcome(unknown=outcome.unknown) if outcome.fault else None
            if error and not item.on_result:
                unobserved.append(error)
            if item.end_span:
                _call_back(item.end_span, error)
            if item.on_result:
                _call_back(item.on_result, error)
        with self._changed.lock:
            if unobserved:
                self._note_unobserved(unobserved[0], len(unobserved))
            self._buffered_bytes -= sum(outcome.item.size for outcome in outcomes)
            track.working = math.inf
            self._forget_if_finished()
            self._changed.notify()

    def _note_unobserved(self, error: MalachiError, count: int) -> None:
        """Make every waiting and later flush fail. The caller holds the lock."""
        self._failure = self._failure or error
        for flush in self._flushes:
            flush.failure = flush.failure or self._failure
        self._unlogged = error
        _unfinished.add(self)
        self._log_failures(self._failure_log.add(count) or (self._failure_log.take() if self._aborted else 0))

    def _log_failures(self, count: int) -> None:
        if count:
            logger.warning("could not write %d records to topic %s: %s", count, self._topic, self._unlogged)
            self._unlogged = None
            self._forget_if_finished()

    def _forget_if_finished(self) -> None:
        if self._buffered_bytes <= 0 and not self._unlogged:
            _unfinished.discard(self)

    def _finish_at_exit(self, overdue: Cancel) -> None:
        if self._runtime is THREADS:  # tasks cannot run any more
            with contextlib.suppress(MalachiError):  # it is logged
                run(self._flush(overdue))
        with self._changed.lock:
            self._log_failures(self._failure_log.take())
            if self._buffered_bytes > 0:
                message = "exiting with %d bytes of unacknowledged records for topic %s: close the producer first"
                logger.warning(message, self._buffered_bytes, self._topic)
            _unfinished.discard(self)


class Producer(BaseProducer):
    """Writes records to a topic. It is safe for threads. `BaseProducer` lists the arguments."""

    _client_type = SyncClientBase

    def send(
        self,
        value: Data = NO_VALUE,
        *,
        key: Data | None = None,
        headers: Headers = (),
        time: datetime | None = None,
        tombstone: bool = False,
        to_partition: int | None = None,
        cancel: Cancel | None = None,
    ) -> None:
        """Write a record, and return when it is durable. Strings are stored as UTF-8.

        A `tombstone` marks the key as deleted. It has no value. Without a key, it is a null value
        that deletes nothing.

        `to_partition` is the Kafka partition to write to, instead of the one that the topic's
        partitioner chooses. A tombstone then deletes its key only there. Records that name the same
        partition keep their order, but have none relative to those that name no partition.

        Setting `cancel` ends only the wait: a buffered record is still sent, as by `enqueue`.
        """
        run(self._send(*encode_record(value, key, headers, time, tombstone, to_partition), key, cancel))

    def enqueue(
        self,
        value: Data = NO_VALUE,
        *,
        key: Data | None = None,
        headers: Headers = (),
        time: datetime | None = None,
        tombstone: bool = False,
        to_partition: int | None = None,
        cancel: Cancel | None = None,
        on_result: OnResult | None = None,
    ) -> None:
        """Copy a record into the buffer. Wait only for room, or to confirm the size limit.

        If it raises, the record is not sent. A later failure goes to `on_result`, or without it to
        every `flush` and `close` until `clear_failure`. `on_result` gets None if the record is
        durable. It runs on the producer's thread, and must not call the producer.
        """
        record, size = encode_record(value, key, headers, time, tombstone, to_partition)
        pending = self._prepare(record, size, cancel, on_result)
        if not self._try_add(pending, key):  # the usual case needs no coroutine
            run(self._add(pending, key, cancel))

    def flush(self, *, cancel: Cancel | None = None) -> None:
        """Wait for all earlier records. Raise the first failure that had no `on_result`."""
        run(self._flush(cancel))

    def close(self, *, cancel: Cancel | None = None) -> None:
        """Flush, and refuse further records. Setting `cancel` fails the remaining ones."""
        run(self._close(cancel))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, cause: BaseException | None, _traceback: object) -> None:
        run(self._exit(cause))


class AsyncProducer(BaseProducer):
    """`Producer` for asyncio. Canceling a task has the effect that `cancel` has there."""

    _client_type = AsyncClientBase

    async def send(
        self,
        value: Data = NO_VALUE,
        *,
        key: Data | None = None,
        headers: Headers = (),
        time: datetime | None = None,
        tombstone: bool = False,
        to_partition: int | None = None,
    ) -> None:
        """Write a record, and return when it is durable."""
        self._runtime.check_caller()
        await self._send(*encode_record(value, key, headers, time, tombstone, to_partition), key, None)

    async def enqueue(
        self,
        value: Data = NO_VALUE,
        *,
        key: Data | None = None,
        headers: Headers = (),
        time: datetime | None = None,
        tombstone: bool = False,
        to_partition: int | None = None,
        on_result: OnResult | None = None,
    ) -> None:
        """Copy a record into the buffer. If it raises or is canceled, the record is not sent."""
        self._runtime.check_caller()
        if self._runtime.must_share():
            await self._runtime.share()
        record, size = encode_record(value, key, headers, time, tombstone, to_partition)
        pending = self._prepare(record, size, None, on_result)
        if not self._try_add(pending, key):
            await self._add(pending, key, None)

    async def flush(self) -> None:
        """Wait for all earlier records. Raise the first failure that had no `on_result`."""
        self._runtime.check_caller()
        await self._flush(None)

    async def close(self) -> None:
        """Flush, and refuse further records. Canceling it fails the remaining ones."""
        await self._close(None)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object, cause: BaseException | None, _traceback: object) -> None:
        await self._exit(cause)


def _finish_all() -> None:
    check_fork()
    producers = list(_unfinished)
    deadline = clock.monotonic() + max((producer._connection.request_timeout for producer in producers), default=0)
    for producer in producers:
        producer._finish_at_exit(When(lambda: clock.monotonic() >= deadline))


def _call_back(callback: OnResult, error: MalachiError | None) -> None:
    try:
        callback(error)
    except BaseException:  # even SystemExit would end only this worker
        logger.exception("on_result raised an exception")


def _list_invalid(faults: list[MalachiError | None]) -> frozenset[int]:
    """Return the indexes that the refusal of a request lists, as in "0-3,7-7"."""
    listed = faults[0].metadata.get("invalid_records", "") if faults and faults[0] else ""
    runs = re.findall(r"(\d{1,9})-(\d{1,9})", listed)
    return frozenset(i for first, last in runs for i in range(int(first), min(int(last) + 1, len(faults))))


def _errors_by_record(response: ProduceResponse, count: int) -> list[MalachiError | None]:
    """A record counts as stored only if the response says so."""
    errors: dict[int, MalachiError | None] = {}
    for result in response.results:
        # With a producer, the one result covers the whole request and lists no indexes.
        indexes = result.record_indexes or range(result.record_count)
        for covered, error in [(indexes, result.error), *((part.record_indexes, part.error) for part in result.parts)]:
            errors.update(dict.fromkeys(covered, from_produce_error(error) if error else None))
    if len(errors) != count:
        raise MalachiError(Code.INTERNAL, "the response does not cover every record", outcome_unknown=True)
    return [errors[i] for i in range(count)]

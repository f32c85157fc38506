"""The producer: a bounded buffer, and one thread per lane."""

import math
import secrets
import threading
import time as clock
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from threading import Event
from typing import Self

from connectrpc.code import Code

from ._client import Client
from ._connection import method
from ._errors import MalachiError, canceled, check_range, from_produce_error
from ._lane import Expire, Lane, Outcome, Send, Wait
from ._records import Data, Headers, encode_record, logger
from ._wait import backoff, raise_if_canceled
from .v1.common_pb import Record
from .v1.produce_pb import GetRoutesRequest, GetRoutesResponse, ProduceRequest, ProduceResponse

GET_ROUTES = method("ProduceService", "GetRoutes", GetRoutesRequest, GetRoutesResponse)
_PRODUCE = method("ProduceService", "Produce", ProduceRequest, ProduceResponse)

# From this feature level, every broker deduplicates by producer and sequence.
_IDEMPOTENT_LEVEL = 6
_ROUTES_MAX_AGE = 60
# A thread cannot wait for a condition and an event at once, so it checks the event this often.
_CANCEL_INTERVAL = 0.05


@dataclass(slots=True)
class _Pending:
    record: Record
    size: int
    on_result: Callable[[MalachiError | None], None] | None


class Producer:
    """Writes records to a topic in batches, in order per key, and without duplicates.

    It is safe for concurrent use. Close it, or use it in a `with` statement, or buffered records
    are lost at exit.

    Args:
        lanes: Concurrent requests. Each key stays in one lane, as do all keyless records.
        max_batch_bytes: The size of a request. The default fits the body limit of a default nginx.
        max_buffered_bytes: `send` and `enqueue` wait while this much is unacknowledged.
    """

    def __init__(
        self,
        client: Client,
        topic: str,
        *,
        lanes: int = 2,
        max_batch_bytes: int = 960 << 10,
        max_buffered_bytes: int = 32 << 20,
    ) -> None:
        check_range("lanes", lanes, 1, 64)
        check_range("max_batch_bytes", max_batch_bytes, 1, 4 << 20)
        check_range("max_buffered_bytes", max_buffered_bytes, 1, math.inf)
        self._connection = client._connection
        self._topic = topic
        self._max_buffered_bytes = max_buffered_bytes
        self._aborted = Event()
        self._changed = threading.Condition()  # guards the following
        self._lanes: list[Lane[_Pending, MalachiError]] = [
            Lane(max_bytes=max_batch_bytes, max_records=8192, timeout=self._connection.retry_timeout, backoff=backoff)
            for _ in range(lanes)
        ]
        self._buffered_bytes = 0
        # For each lane, the sequence of the batch whose results are not yet reported.
        self._working = dict.fromkeys(self._lanes, math.inf)
        self._unreported: MalachiError | None = None  # the first failure without on_result
        self._level: int | None = None
        self._routes_expire_at = 0.0
        self._closed = False
        for lane in self._lanes:
            threading.Thread(target=self._run, args=(lane,), name=f"malachi-producer-{topic}", daemon=True).start()

    def send(
        self,
        value: Data,
        *,
        key: Data | None = None,
        headers: Headers = (),
        time: datetime | None = None,
        cancel: Event | None = None,
    ) -> None:
        """Write a record, and return when it is durable. Strings are stored as UTF-8.

        Setting `cancel` ends only the wait: a buffered record may still be stored.
        """
        results: list[MalachiError | None] = []
        self.enqueue(value, key=key, headers=headers, time=time, cancel=cancel, on_result=results.append)
        with self._changed:
            self._wait_for(lambda: bool(results), cancel, outcome_unknown=True)
        if results[0]:
            raise results[0]

    def enqueue(
        self,
        value: Data,
        *,
        key: Data | None = None,
        headers: Headers = (),
        time: datetime | None = None,
        cancel: Event | None = None,
        on_result: Callable[[MalachiError | None], None] | None = None,
    ) -> None:
        """Copy a record into the buffer, and wait only while that is full.

        If it raises, the record is not sent. A later failure goes to `on_result`, or without it to
        the next `flush` or `close`. `on_result` gets None if the record is durable. It runs on the
        producer's thread, and must not call the producer.
        """
        raise_if_canceled(cancel)
        record, size = encode_record(value, key, headers, time)
        lane = self._lanes[zlib.crc32(key.encode() if isinstance(key, str) else key or b"") % len(self._lanes)]
        with self._changed:
            # A record larger than the whole buffer is admitted alone.
            room = max(self._max_buffered_bytes - size, 0)
            self._wait_for(lambda: self._closed or self._buffered_bytes <= room, cancel, outcome_unknown=False)
            if self._closed:
                raise MalachiError(Code.FAILED_PRECONDITION, "the producer is closed: create another")
            # KeyboardInterrupt can come at any point, so nothing counts the record before this.
            lane.add(_Pending(record, size, on_result), size, clock.monotonic())
            self._buffered_bytes += size
            self._changed.notify_all()

    def flush(self, *, cancel: Event | None = None) -> None:
        """Wait for all earlier records. Raise the first failure that had no `on_result`."""
        with self._changed:
            newest = {lane: lane.newest for lane in self._lanes}

            def drained() -> bool:
                return all(min(self._working[lane], lane.oldest) > last for lane, last in newest.items())

            self._changed.notify_all()  # an interrupted enqueue may not have woken its lane
            self._wait_for(drained, cancel, outcome_unknown=True)
            error, self._unreported = self._unreported, None
        if error:
            raise error

    def close(self, *, cancel: Event | None = None) -> None:
        """Flush, and refuse further records. Setting `cancel` fails the remaining ones."""
        with self._changed:
            self._closed = True
        try:
            self.flush(cancel=cancel)
        finally:
            self._aborted.set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, cause: BaseException | None, _traceback: object) -> None:
        try:
            self.close()
        except MalachiError as error:
            if cause is None:
                raise
            # It must not replace the exception, which may be a request to exit.
            logger.error("could not write all records to topic %s: %s", self._topic, error)

    def _wait_for(self, condition: Callable[[], bool], cancel: Event | None, *, outcome_unknown: bool) -> None:
        while not condition():
            if cancel and cancel.is_set():
                raise canceled(outcome_unknown=outcome_unknown)
            self._changed.wait(_CANCEL_INTERVAL if cancel else None)

    def _run(self, lane: Lane[_Pending, MalachiError]) -> None:
        """Perform a lane's steps until the producer is closed."""
        # The broker's deduplication key. It is never reused, so neither is a sequence.
        producer = secrets.token_hex(16)
        while not self._aborted.is_set():
            with self._changed:
                self._changed.wait_for(lambda: lane.oldest < math.inf or self._closed)
                self._working[lane] = lane.oldest
                step = lane.next(clock.monotonic())
            match step:
                case None:
                    return
                case Wait():
                    self._aborted.wait(step.seconds)
                case Expire():
                    error = MalachiError(Code.DEADLINE_EXCEEDED, "not sent: retry_timeout expired in the queue")
                    self._settle(lane, [Outcome(item, error) for item in step.items])
                case Send():
                    faults, idempotent = self._attempt(producer, step)
                    with self._changed:
                        outcomes = lane.finish(faults, clock.monotonic(), idempotent=idempotent)
                    self._settle(lane, outcomes)
        with self._changed:
            self._working[lane] = lane.oldest
            outcomes = lane.abort(canceled())
        self._settle(lane, outcomes)

    def _attempt(self, producer: str, step: Send[_Pending]) -> tuple[list[MalachiError | None], bool]:
        """Send a request once. Return the error of each record, and whether a resend is safe."""
        idempotent = False
        try:
            idempotent = self._read_level() >= _IDEMPOTENT_LEVEL
            request = ProduceRequest(topic=self._topic, records=[p.record for p in step.items], allow_partial=True)
            if idempotent:
                request.producer, request.sequence = producer, step.sequence
            response = self._connection.call(_PRODUCE, request, retry_timeout=0, at_most_once=True)
            errors = _errors_by_record(response, len(step.items))
        except MalachiError as error:
            return [error] * len(step.items), idempotent
        except BaseException as error:  # a dead thread would leave callers waiting forever
            logger.exception("unexpected error in a producer")
            return [MalachiError(Code.INTERNAL, repr(error), outcome_unknown=True)] * len(step.items), idempotent
        if any(error and error.code == Code.UNAVAILABLE for error in errors):
            self._connection.fail_over()
        return errors, idempotent

    def _read_level(self) -> int:
        """Return the cluster's feature level, which never decreases, and discover brokers."""
        with self._changed:
            if self._level is not None and clock.monotonic() < self._routes_expire_at:
                return self._level
            self._routes_expire_at = clock.monotonic() + _ROUTES_MAX_AGE
        try:
            level = self._connection.call(GET_ROUTES, GetRoutesRequest(topic=self._topic), retry_timeout=0).level
        except MalachiError:
            if self._level is None:
                raise
            level = 0
        with self._changed:
            self._level = max(self._level or 0, level)
            return self._level

    def _settle(self, lane: Lane[_Pending, MalachiError], outcomes: list[Outcome[_Pending, MalachiError]]) -> None:
        unreported = None
        for outcome in outcomes:
            error = outcome.fault.with_outcome(unknown=outcome.unknown) if outcome.fault else None
            if not outcome.item.on_result:
                unreported = unreported or error
                continue
            try:
                outcome.item.on_result(error)
            except BaseException:  # even SystemExit would end only this thread
                logger.exception("on_result raised an exception")
        with self._changed:
            self._unreported = self._unreported or unreported
            self._buffered_bytes -= sum(outcome.item.size for outcome in outcomes)
            self._working[lane] = math.inf
            self._changed.notify_all()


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

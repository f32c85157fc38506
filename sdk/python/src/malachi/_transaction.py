"""Transactions: atomic writes to several topics, and to a consumer group's position."""

import contextlib
import secrets
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime

from connectrpc.code import Code

from ._codec import to_message
from ._conditional import NewRecord
from ._connection import Connection, method
from ._errors import MalachiError, check_type, invalid
from ._process import check_fork, reset_after_fork
from ._records import NO_VALUE, Data, Headers, OutgoingRecord, Record, encode_dead_letter, encode_record
from ._runtime import run
from ._tracer import EndSpan, Tracer, trace_record
from ._wait import Cancel, When, raise_if_canceled
from .v1 import common_pb
from .v1 import transaction_pb as pb
from .v1.common_pb import Reason

_TRANSACT = method("TransactionService", "Transact", pb.TransactRequest, pb.TransactResponse)
_GET_TRANSACTION = method("TransactionService", "GetTransaction", pb.GetTransactionRequest, pb.GetTransactionResponse)

# Well below the hour after which a producer is forgotten, and a retry would be stored again.
_RESEND_WINDOW = 1800
_MAX_BYTES = 8 << 20

type Writes = Mapping[str, Iterable[Data | NewRecord]]
"""The records of a transaction, by topic."""


@dataclass
class _Stamp:
    producer: str
    sequence: int = 0  # of its last committed transaction


class Output:
    """Collects the records that are committed with a batch. It is valid until the handler ends."""

    def __init__(self, tracer: Tracer | None, position: pb.TransactPosition | None) -> None:
        self._tracer = tracer
        self._position = position
        self._topics: dict[str, list[common_pb.Record]] = {}
        self._bytes = 0  # an upper bound
        self._spans: list[EndSpan] = []
        self._sealed = False

    def add(
        self,
        topic: str,
        value: Data = NO_VALUE,
        *,
        key: Data | None = None,
        headers: Headers = (),
        time: datetime | None = None,
        tombstone: bool = False,
        to_partition: int | None = None,
    ) -> None:
        """Copy a record into the transaction. The arguments are as in `Producer.send`."""
        self._add(topic, *encode_record(value, key, headers, time, tombstone, to_partition))

    def add_dead_letter(self, topic: str, record: Record, cause: Exception | str) -> None:
        """Add a record of the batch that could not be processed, with the dead-letter headers."""
        check_type("record", record, Record, "a record of the batch")
        source = self._position or pb.TransactPosition()
        self._add(topic, *encode_dead_letter(source.topic, source.group, record, 1, cause))

    def _add(self, topic: str, record: OutgoingRecord, size: int) -> None:
        if self._sealed:
            raise MalachiError(Code.FAILED_PRECONDITION, "the handler has returned: add its output before it does")
        check_type("topic", topic, str, "a string")
        if self._tracer:
            size, end_span = trace_record(self._tracer, topic, record, size)
            self._spans.append(end_span)
        self._topics.setdefault(topic, []).append(to_message(record))
        self._bytes += size

    def _add_all(self, writes: Writes) -> None:
        check_type("writes", writes, Mapping, "a dict from topics to lists of records")
        for topic, records in writes.items():
            if isinstance(records, Data) or not isinstance(records, Iterable):
                raise invalid(f"the records for topic {topic} are of type {type(records).__name__}: use a list")
            for given in records:
                self.add(topic, **vars(given if isinstance(given, NewRecord) else NewRecord(given)))
        if not self._topics:
            raise invalid("the transaction is empty: pass at least one record")


class Transactor:
    """Commits the transactions of a client. Safe for concurrent use."""

    def __init__(self, connection: Connection, tracer: Tracer | None) -> None:
        self._connection = connection
        self._tracer = tracer
        reset_after_fork(self)

    def _reset(self) -> None:
        # Private producers. Each serves one call at a time, in one process. They are reused,
        # because the cluster stores each.
        self._idle: list[_Stamp] = []

    @contextlib.contextmanager
    def begin(self, position: pb.TransactPosition | None = None) -> Iterator[Output]:
        """Yield an empty transaction, and report its result to the spans of its records."""
        out, failure = Output(self._tracer, position), None
        try:
            yield out
        except BaseException as error:
            failure = error
            raise
        finally:
            out._sealed = True
            for end_span in out._spans:
                end_span(failure)

    async def write(self, writes: Writes, cancel: Cancel | None, named: _Stamp | None = None) -> None:
        with self.begin() as out:
            out._add_all(writes)
            await self.commit(out, cancel, named)

    async def commit(self, out: Output, cancel: Cancel | None, named: _Stamp | None = None) -> None:
        out._sealed = True
        check_fork()
        idle = self._idle  # after a fork during the call, the child must not get this producer
        try:
            stamp = named or idle.pop()
        except IndexError:
            stamp = _Stamp(f"~{secrets.token_hex(16)}")
        writes = [pb.TopicWrite(topic=topic, records=records) for topic, records in out._topics.items()]
        request = pb.TransactRequest(
            producer=stamp.producer, sequence=stamp.sequence + 1, writes=writes, position=out._position
        )
        advice = "lower the consumer's max_records or max_bytes" if out._position else "split it"
        _check_limit(len(writes), 64, "topics", advice)
        _check_limit(sum(map(len, out._topics.values())), 65_536, "records", advice)
        if out._bytes > _MAX_BYTES // 2:  # the exact size costs a second encoding
            _check_limit(len(request.to_binary()), _MAX_BYTES, "bytes", advice)
        await self._send(request, cancel)
        stamp.sequence += 1
        if not named:
            idle.append(stamp)  # not after a failure, when its sequence may be in use

    async def _send(self, request: pb.TransactRequest, cancel: Cancel | None) -> None:
        """Resend a request unchanged until it has a final result."""
        raise_if_canceled(cancel)
        began = time.time()  # it also counts while the machine is suspended
        unknown = False

        def on_unknown() -> None:
            nonlocal unknown
            unknown = True

        def is_late() -> bool:
            return unknown and time.time() - began > _RESEND_WINDOW

        ended = When(lambda: is_late() or bool(cancel and cancel.is_set()))
        try:
            topic = request.writes[0].topic if request.writes else ""
            response = await self._connection.call(_TRANSACT, request, cancel=ended, on_unknown=on_unknown, topic=topic)
        except MalachiError as error:
            if error.code == Code.CANCELED and is_late():
                message = "it is too late to retry the transaction without duplicates"
                raise MalachiError(Code.DEADLINE_EXCEEDED, message, outcome_unknown=True) from None
            # A refusal settles nothing, because an earlier attempt can still be in progress.
            raise error.with_outcome(unknown=unknown) from error.__cause__
        self._connection.report_warning(response.warning)

    async def read_stamp(self, name: str, cancel: Cancel | None) -> _Stamp:
        check_type("name", name, str, "a string")
        response = await self._connection.call(_GET_TRANSACTION, pb.GetTransactionRequest(id=name), cancel=cancel)
        return _Stamp(name, response.transaction.sequence if response.transaction else 0)


class BaseNamedProducer:
    """Numbers its transactions under a name, so that a program can resume after a restart.

    If two instances use a name, the one that falls behind gets STALE_SEQUENCE from then on. Get one
    from the client's `open_producer`.
    """

    def __init__(self, transactor: Transactor, stamp: _Stamp) -> None:
        self._transactor = transactor
        self._stamp = stamp
        self._busy = threading.Lock()
        self._unknown = False

    @property
    def sequence(self) -> int:
        """The number of the last committed transaction: 0 for a new name, or after 7 idle days."""
        return self._stamp.sequence

    async def _transact(self, writes: Writes, cancel: Cancel | None) -> None:
        if not self._busy.acquire(blocking=False):
            message = "another transaction of this producer is in progress: finish each call before the next"
            raise MalachiError(Code.FAILED_PRECONDITION, message)
        try:
            if self._unknown:
                message = (
                    "the outcome of the last transaction is unknown: open the producer again, and read its sequence"
                )
                raise MalachiError(Code.FAILED_PRECONDITION, message)
            await self._transactor.write(writes, cancel, self._stamp)
        except BaseException as error:  # any other exception may have interrupted the call
            self._unknown |= not isinstance(error, MalachiError) or error.outcome_unknown
            raise
        finally:
            self._busy.release()


class NamedProducer(BaseNamedProducer):
    """A named producer. `BaseNamedProducer` describes it."""

    def transact(self, writes: Writes, *, cancel: Cancel | None = None) -> None:
        """Commit the next transaction, as `Client.transact` does. Make one call at a time.

        After an unknown outcome, open the producer again, and continue from its `sequence`.
        """
        run(self._transact(writes, cancel))


class AsyncNamedProducer(BaseNamedProducer):
    """`NamedProducer` for asyncio."""

    async def transact(self, writes: Writes) -> None:
        """Commit the next transaction. If it is canceled, the outcome is unknown."""
        await self._transact(writes, None)


def _check_limit(actual: int, limit: int, unit: str, advice: str) -> None:
    if actual > limit:
        message = f"the transaction has {actual} {unit}, and the limit is {limit}: {advice}"
        raise MalachiError(Code.RESOURCE_EXHAUSTED, message, reason=Reason.LIMIT_EXCEEDED)

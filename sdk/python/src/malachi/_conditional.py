"""Conditional appends."""

import secrets
import time
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from datetime import datetime
from typing import Literal

from connectrpc.code import Code
from protobuf import Oneof

from ._codec import to_message
from ._connection import Connection, method
from ._errors import ConditionFailedError, MalachiError, check_type, invalid
from ._process import check_fork, reset_after_fork
from ._records import NO_VALUE, Data, Headers, encode_record, require_value, to_bytes
from ._tracer import EndSpan, Tracer, trace_record
from ._wait import Cancel
from .v1.common_pb import Reason
from .v1.conditional_pb import ProduceIfRequest, ProduceIfResponse

_PRODUCE_IF = method("ConditionalService", "ProduceIf", ProduceIfRequest, ProduceIfResponse)

# Well below the hour after which a range may forget a producer. The retry of a stored request would
# then be refused.
_DEDUPLICATION_WINDOW = 1800


@dataclass(frozen=True)
class NewRecord:
    """A record for `produce_if` or `transact` that is more than a value.

    The fields are as in `Producer.send`. Only `transact` takes `key` and `to_partition`.
    """

    value: Data = NO_VALUE
    _: KW_ONLY
    headers: Headers = ()
    time: datetime | None = None
    tombstone: bool = False
    key: Data | None = None
    to_partition: int | None = None

    def __post_init__(self) -> None:
        require_value(self.value, self.tombstone)


class ConditionalWriter:
    """Safe for concurrent use."""

    def __init__(self, connection: Connection, tracer: Tracer | None) -> None:
        self._connection = connection
        self._tracer = tracer
        reset_after_fork(self)

    def _reset(self) -> None:
        # Producers and their next sequences. Each serves one call at a time, in one process. They
        # are reused, because a range remembers only a limited number.
        self._idle: list[tuple[str, int]] = []

    async def append(
        self, topic: str, key: Data, records: Iterable[Data | NewRecord], last_id: str | None, cancel: Cancel | None
    ) -> list[str]:
        check_type("topic", topic, str, "a string")
        check_type("last_id", last_id, str | None, "a record's ID, or None for a new key")
        key = to_bytes("key", key)
        request = ProduceIfRequest(topic=topic)
        if last_id:
            if_last: Oneof[Literal["if_last_id"], str] = Oneof("if_last_id", last_id)
            request.condition = if_last
        else:
            if_absent: Oneof[Literal["if_absent"], bool] = Oneof("if_absent", True)
            request.condition = if_absent
        spans: list[EndSpan] = []
        failure = None
        try:
            for given in records:
                new = given if isinstance(given, NewRecord) else NewRecord(given)
                if new.key is not None or new.to_partition is not None:
                    raise invalid("a record of produce_if has a key or to_partition: pass only the call's key")
                record, size = encode_record(new.value, key, new.headers, new.time, new.tombstone)
                if self._tracer:
                    spans.append(trace_record(self._tracer, topic, record, size)[1])
                request.records.append(to_message(record))
            return await self._send(request, cancel)
        except BaseException as error:
            failure = error
            raise
        finally:
            for end_span in spans:
                end_span(failure)

    async def _send(self, request: ProduceIfRequest, cancel: Cancel | None) -> list[str]:
        """Number a request, and resend it until it has a final result."""
        check_fork()
        idle = self._idle  # after a fork during the call, the child must not get this producer
        try:
            request.producer, request.sequence = idle.pop()
        except IndexError:
            request.producer, request.sequence = secrets.token_hex(16), 1
        began = time.time()  # it also counts while the machine is suspended

        def on_unknown() -> None:
            request.retry = True

        try:
            response = await self._connection.call(_PRODUCE_IF, request, cancel=cancel, on_unknown=on_unknown)
        except MalachiError as error:
            raise _explain(error, request.retry, time.time() - began) from error.__cause__
        finally:
            idle.append((request.producer, request.sequence + 1))
        self._connection.report_warning(response.warning)
        if len(response.ids) != len(request.records):
            raise MalachiError(Code.INTERNAL, "the response does not cover every record", outcome_unknown=True)
        return list(response.ids)


def _explain(error: MalachiError, unknown: bool, took: float) -> MalachiError:
    """Only a timely refusal proves that an attempt with an unknown outcome was not stored."""
    if error.reason != Reason.CONDITION_FAILED:
        return error.with_outcome(unknown=unknown)
    if unknown and took > _DEDUPLICATION_WINDOW:
        message = "the retry came too late to tell whether the records were stored: read the key"
        return MalachiError(Code.DEADLINE_EXCEEDED, message, outcome_unknown=True)
    return ConditionFailedError(error.code, error.message, reason=error.reason, metadata=error.metadata)

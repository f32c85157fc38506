"""The state machine of a producer lane.

It decides what is sent, in which order, what is resent, and what the application learns. It does
no I/O and reads no clock.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar


class Fault(Protocol):
    """Why an attempt did not store a record."""

    @property
    def temporary(self) -> bool: ...
    @property
    def outcome_unknown(self) -> bool: ...
    @property
    def retry_delay(self) -> float: ...


T = TypeVar("T")
F = TypeVar("F", bound=Fault)


@dataclass(slots=True)
class Outcome(Generic[T, F]):
    """The result of an item. Once it is final, an item without a fault is stored."""

    item: T
    fault: F | None = None
    stored: bool = False
    # Some attempt may have stored the item, whatever the last fault says.
    unknown: bool = False


@dataclass
class Send(Generic[T]):
    """Send one request, and report its result to `finish`."""

    sequence: int
    items: list[T]
    opened_at: float


@dataclass
class Expire(Generic[T]):
    """These items ran out of time before their first attempt."""

    items: list[T]


@dataclass
class Wait:
    seconds: float


@dataclass
class _Batch(Generic[T, F]):
    sequence: int
    opened_at: float
    deadline: float
    resend_at: float
    entries: list[Outcome[T, F]] = field(default_factory=list)
    size: int = 0
    attempts: int = 0


class Lane(Generic[T, F]):
    def __init__(self, *, max_bytes: int, max_records: int, timeout: float, backoff: Callable[[int], float]) -> None:
        self._max_bytes = max_bytes
        self._max_records = max_records
        self._timeout = timeout
        self._backoff = backoff
        # Only the first batch is ever sent. That keeps the order.
        self._batches: deque[_Batch[T, F]] = deque()
        self._sequence = 0

    @property
    def oldest(self) -> float:
        """The sequence of the first unfinished batch, or infinity."""
        return self._batches[0].sequence if self._batches else math.inf

    @property
    def newest(self) -> int:
        """No item so far has a higher sequence."""
        return self._sequence

    def add(self, item: T, size: int, now: float) -> None:
        batch = self._batches[-1] if self._batches else None
        if (
            not batch
            or batch.attempts > 0  # the broker would drop an addition to a sent batch as a duplicate
            or batch.size + size > self._max_bytes
            or len(batch.entries) >= self._max_records
            or now - batch.opened_at > self._timeout / 16  # additions extend the deadline of earlier items
        ):
            self._sequence += 1
            batch = _Batch(self._sequence, opened_at=now, deadline=now, resend_at=now)
            self._batches.append(batch)
        batch.entries.append(Outcome(item))
        batch.size += size
        batch.deadline = now + self._timeout

    def next(self, now: float) -> Send[T] | Expire[T] | Wait | None:
        """Return the next step, if any. It must not be called while a request is in flight."""
        if not self._batches:
            return None
        batch = self._batches[0]
        if now < batch.resend_at:
            return Wait(batch.resend_at - now)
        items = [entry.item for entry in batch.entries]
        if batch.attempts == 0 and now >= batch.deadline:
            self._batches.popleft()
            return Expire(items)
        batch.attempts += 1
        return Send(batch.sequence, items, batch.opened_at)

    def finish(self, faults: Sequence[F | None], now: float, *, idempotent: bool) -> list[Outcome[T, F]]:
        """Take the fault of each item of the last request, and return the final outcomes.

        `idempotent` says whether the broker deduplicates that request. Once true, it stays true.
        """
        batch = self._batches[0]
        delay = self._backoff(batch.attempts)
        for entry, fault in zip(batch.entries, faults, strict=True):
            if entry.stored or fault is None:
                entry.stored, entry.fault, entry.unknown = True, None, False
            else:
                entry.fault = fault
                entry.unknown = entry.unknown or fault.outcome_unknown
                delay = max(delay, fault.retry_delay)

        def may_resend(entry: Outcome[T, F]) -> bool:
            return entry.fault is not None and entry.fault.temporary and (idempotent or not entry.unknown)

        batch.resend_at = min(now + delay, batch.deadline)
        if not any(map(may_resend, batch.entries)) or now >= batch.deadline:
            self._batches.popleft()
            return batch.entries
        if idempotent:  # the broker recognizes a resend only if it is unchanged
            return []
        final = [entry for entry in batch.entries if not may_resend(entry)]
        batch.entries = [entry for entry in batch.entries if may_resend(entry)]
        return final

    def abort(self, fault: F) -> list[Outcome[T, F]]:
        """Fail all remaining items. A request in flight must be reported to `finish` first."""
        entries = [entry for batch in self._batches for entry in batch.entries]
        self._batches.clear()
        for entry in entries:
            entry.fault = None if entry.stored else fault
        return entries

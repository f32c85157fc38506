"""The state machine of a producer lane.

It decides what is sent, in which order, what is resent, and what the application learns. It does
no I/O and reads no clock.

While it waits for a full batch, it sends the next full batches ahead. Each names its predecessor,
and cannot be stored without it. Results are still taken in order, and only the oldest batch is ever
resent.
"""

import itertools
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

_MAX_IN_FLIGHT = 8
# After a batch that was sent ahead has failed, this many are sent one at a time.
_MIN_PENALTY, _MAX_PENALTY = 16, 16384
# The number of successes after which earlier failures are forgotten.
_FULL_CREDIT = 256


class Fault(Protocol):
    """Why an attempt did not store a record."""

    @property
    def temporary(self) -> bool: ...
    @property
    def outcome_unknown(self) -> bool: ...
    @property
    def retry_delay(self) -> float: ...


@dataclass(slots=True)
class Outcome[T, F: Fault]:
    """The result of an item. Once it is final, an item without a fault is stored."""

    item: T
    fault: F | None = None
    stored: bool = False
    # Some attempt may have stored the item, whatever the last fault says.
    unknown: bool = False


@dataclass
class Send[T]:
    """Send one request, unless `send_ahead` has returned it, and report its result to `finish`."""

    sequence: int
    items: list[T]
    opened_at: float
    after: int | None = None  # the request's after_sequence
    broker: int = 0  # the only broker that may take it


@dataclass(frozen=True)
class Evidence:
    """What else an attempt has shown."""

    conflict: bool = False  # the broker has refused it with CONFLICT
    superseded: bool = False  # a range has a newer batch of the lane
    slow: bool = False  # several such requests on one link might time out
    broker: int = 0  # the ID of the broker that has responded
    invalid: frozenset[int] = frozenset()  # the indexes of the items that have caused a refusal


@dataclass
class Expire[T]:
    """These items ran out of time before their first attempt."""

    items: list[T]


@dataclass
class Wait:
    seconds: float


@dataclass
class _Batch[T, F: Fault]:
    sequence: int
    opened_at: float
    deadline: float
    resend_at: float
    entries: list[Outcome[T, F]] = field(default_factory=list)
    size: int = 0
    attempts: int = 0
    full: bool = False  # the next item did not fit
    after: int | None = None  # the predecessor that its request in flight names
    followed: bool = False  # the next batch was sent ahead

    def drop_invalid(self, invalid: frozenset[int]) -> list[Outcome[T, F]]:
        """Remove and return the invalid entries, if there are others that can be resent.

        The rest keeps its sequence, and so its place before later batches. A broker marks its
        refusal as unknown if an earlier attempt may be stored. A delayed attempt can still arrive,
        but it has the same sequence and all of the rest, so each range stores the rest once.
        """

        def may_be_stored(entry: Outcome[T, F]) -> bool:
            return entry.stored or (entry.fault is not None and entry.fault.outcome_unknown)

        if not 0 < len(invalid) < len(self.entries) or any(map(may_be_stored, self.entries)):
            return []
        dropped = [entry for i, entry in enumerate(self.entries) if i in invalid]
        self.entries = [entry for i, entry in enumerate(self.entries) if i not in invalid]
        return dropped


class Lane[T, F: Fault]:
    def __init__(self, *, max_bytes: int, max_records: int, timeout: float, backoff: Callable[[int], float]) -> None:
        self._max_bytes = max_bytes
        self._max_records = max_records
        self._timeout = timeout
        self._backoff = backoff
        self._batches: deque[_Batch[T, F]] = deque()
        self._sequence = 0
        # How many batches may be sent ahead. Behind a load balancer, it stays negative ever longer.
        self._credit = 0
        self._penalty = 0
        self._broker = 0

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
        if batch and (batch.size + size > self._max_bytes or len(batch.entries) >= self._max_records):
            batch.full = True
        if (
            not batch
            or batch.attempts > 0  # the broker would drop an addition to a sent batch as a duplicate
            or batch.full
            or now - batch.opened_at > self._timeout / 16  # additions extend the deadline of earlier items
        ):
            self._sequence += 1
            batch = _Batch(self._sequence, opened_at=now, deadline=now, resend_at=now)
            self._batches.append(batch)
        batch.entries.append(Outcome(item))
        batch.size += size
        batch.deadline = now + self._timeout

    def next(self, now: float, *, pipelines: bool = False) -> Send[T] | Expire[T] | Wait | None:
        """Return the next step, once the last has finished."""
        if not self._batches:
            return None
        batch = self._batches[0]
        if now < batch.resend_at:
            return Wait(batch.resend_at - now)
        items = [entry.item for entry in batch.entries]
        if batch.attempts == 0 and not batch.after and now >= batch.deadline:
            self._batches.popleft()
            return Expire(items)
        batch.attempts += 1
        if batch.attempts == 1 and batch.full and pipelines:
            batch.after = batch.after or 0
        # If others may follow, they must all reach one broker.
        return Send(batch.sequence, items, batch.opened_at, batch.after, self._broker if self._credit > 0 else 0)

    def send_ahead(self, now: float) -> Send[T] | None:
        """Return a request to send while that of the last step is in flight, if there is one."""
        window = itertools.islice(self._batches, min(1 + max(self._credit, 0), _MAX_IN_FLIGHT))
        for previous, later in itertools.pairwise(window):
            if previous.after is None or not later.full or now >= later.deadline:
                break
            if later.after is None:
                previous.followed, later.after = True, previous.sequence
                items = [entry.item for entry in later.entries]
                return Send(later.sequence, items, later.opened_at, later.after, self._broker)
        return None

    def _abandon_flights(self) -> None:
        """Stop waiting for the batches that were sent ahead. They may be stored, and are resent."""
        for batch in self._batches:
            if batch.after:
                batch.after, batch.attempts = None, 1
                for entry in batch.entries:
                    entry.unknown = True

    def _adjust_credit(self, *, was_ahead: bool, stored_quickly: bool) -> None:
        if stored_quickly:
            self._credit = min(self._credit + 1, _FULL_CREDIT)
            if self._credit == _FULL_CREDIT:
                self._penalty = 0
        elif was_ahead and self._credit >= 0:
            self._penalty = min(max(4 * self._penalty, _MIN_PENALTY), _MAX_PENALTY)
            self._credit = -self._penalty
        else:
            self._credit = min(self._credit, 0)

    def finish(self, faults: Sequence[F | None], now: float, evidence: Evidence) -> list[Outcome[T, F]]:
        """Take the fault of each item of the last request, and return the final outcomes."""
        batch = self._batches[0]
        after, batch.after = batch.after, None
        if after is not None:
            refused = evidence.conflict and (after > 0 or self._credit > 0)
            # With credit, nothing has failed before, so it has reached another broker. Its
            # successors would wait for it in vain.
            if refused and self._credit > 0:
                self._abandon_flights()
            last, self._broker = self._broker, evidence.broker or self._broker
            stored_quickly = not evidence.slow and not any(faults) and last in (0, self._broker)
            self._adjust_credit(was_ahead=after > 0 or refused, stored_quickly=stored_quickly)
            if refused:
                batch.attempts = 0
                return []
        # The newer batch is durable, and cannot be stored without all of this one.
        if batch.followed and evidence.superseded:
            faults = [None] * len(faults)
        delay = self._backoff(batch.attempts)
        for entry, fault in zip(batch.entries, faults, strict=True):
            if entry.stored or fault is None:
                entry.stored, entry.fault, entry.unknown = True, None, False
            else:
                entry.fault = fault
                entry.unknown = entry.unknown or fault.outcome_unknown
                delay = max(delay, fault.retry_delay)
        if now < batch.deadline and (dropped := batch.drop_invalid(evidence.invalid)):
            return dropped
        batch.resend_at = min(now + delay, batch.deadline)
        if not any(e.fault and e.fault.temporary for e in batch.entries) or now >= batch.deadline:
            self._batches.popleft()
            return batch.entries
        return []  # the broker recognizes a resend only if it is unchanged

    def abort(self, fault: F) -> list[Outcome[T, F]]:
        """Fail all remaining items, once the last step has finished."""
        self._abandon_flights()
        entries = [entry for batch in self._batches for entry in batch.entries]
        self._batches.clear()
        for entry in entries:
            entry.fault = None if entry.stored else fault
        return entries

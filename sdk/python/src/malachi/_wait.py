"""Backoff, cancellation and clocks."""

import math
import random
import time
from collections.abc import Callable
from typing import Protocol

from ._errors import canceled, invalid


class Cancel(Protocol):
    """A `threading.Event` or an `asyncio.Event`."""

    def is_set(self) -> bool: ...


class When:
    """A `Cancel` that is set while a condition holds."""

    def __init__(self, condition: Callable[[], bool]) -> None:
        self._condition = condition

    def is_set(self) -> bool:
        return self._condition()


def raise_if_canceled(cancel: Cancel | None) -> None:
    if cancel is None:
        return
    if not hasattr(cancel, "is_set"):
        raise invalid(f"cancel is of type {type(cancel).__name__}: use an Event")
    if cancel.is_set():
        raise canceled()


class Throttle:
    """Counts events, and allows one log line about them per interval."""

    def __init__(self, interval: float) -> None:
        self._interval = interval
        self._next_at = -math.inf
        self._count = 0

    def add(self, count: int = 1) -> int:
        """Return the number of events to report now, or 0."""
        self._count += count
        if time.monotonic() < self._next_at:
            return 0
        self._next_at = time.monotonic() + self._interval
        return self.take()

    def take(self) -> int:
        """Return the number of events that are not reported yet."""
        count, self._count = self._count, 0
        return count


def backoff(failures: int) -> float:
    """Return the delay after a number of failed attempts: 20 ms doubling to 2 s, with jitter."""
    return min(0.01 * 2.0 ** min(failures, 8), 2) * random.uniform(0.5, 1)


def lease_clock() -> Callable[[], float]:
    """Return a clock that never goes back, and counts the time during which the machine slept."""
    offset = -math.inf

    def now() -> float:
        nonlocal offset
        monotonic = time.monotonic()
        if (ahead := time.time() - monotonic) > offset:
            offset = ahead
        return monotonic + offset

    return now

"""Backoff, cancellation and clocks."""

import math
import random
import time
from collections.abc import Callable
from threading import Event

from ._errors import canceled


class AlsoWhen(Event):
    """Adds a condition to a `cancel` event. Unlike `set`, that is safe in a signal handler."""

    def __init__(self, cancel: Event | None, condition: Callable[[], bool]) -> None:
        super().__init__()
        self._cancel = cancel or Event()
        self._condition = condition

    def is_set(self) -> bool:
        return self._cancel.is_set() or self._condition()

    def wait(self, timeout: float | None = None) -> bool:
        return self._cancel.wait(timeout)


def raise_if_canceled(cancel: Event | None) -> None:
    if cancel and cancel.is_set():
        raise canceled()


def sleep(seconds: float, cancel: Event | None) -> None:
    """Return after a time, or as soon as `cancel` is set."""
    (cancel or Event()).wait(seconds)


def backoff(failures: int) -> float:
    """Return the delay after a number of failed attempts: 20 ms doubling to 2 s, with jitter."""
    return min(0.01 * 2.0 ** min(failures, 8), 2) * random.uniform(0.5, 1)


def lease_clock() -> Callable[[], float]:
    """Return a clock that never goes back, and counts the time during which the machine slept."""
    offset = -math.inf

    def now() -> float:
        nonlocal offset
        monotonic = time.monotonic()
        offset = max(offset, time.time() - monotonic)
        return monotonic + offset

    return now

"""Calls that are made in the background, before their result is needed."""

import contextlib
import os
from collections.abc import Awaitable, Callable

from ._errors import MalachiError
from ._runtime import Runtime
from ._wait import Cancel, When


class Ahead[T]:
    """A read that starts before it is needed. If it fails, its owner just reads again."""

    def __init__(self, runtime: Runtime, read: Callable[[Cancel], Awaitable[T | None]]) -> None:
        self.done = False
        self._dropped = False
        self._result: T | None = None
        self._changed = runtime.monitor()
        self._pid = os.getpid()
        self._is_alive: Callable[[], bool] = lambda: False
        with contextlib.suppress(RuntimeError):  # some versions of Python start no threads at exit
            self._is_alive = runtime.spawn(lambda: self._run(read), "malachi-fetch")

    def drop(self) -> None:
        self._dropped = True

    async def take(self, cancel: Cancel | None) -> T | None:
        if self._pid == os.getpid() and self._is_alive():  # a fork or the end of a loop ends the worker
            await self._changed.wait_until(lambda: self.done, cancel)
        return self._result

    async def _run(self, read: Callable[[Cancel], Awaitable[T | None]]) -> None:
        try:
            with contextlib.suppress(MalachiError):
                self._result = await read(When(lambda: self._dropped))
        finally:
            with self._changed.lock:
                self.done = True
                self._changed.notify()

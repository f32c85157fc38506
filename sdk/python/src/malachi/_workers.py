"""The threads or tasks on which concurrent handlers run."""

import asyncio
import contextlib
import heapq
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from queue import SimpleQueue

from ._errors import MalachiError
from ._member import Progress
from ._membership import Membership
from ._runtime import THREADS, Runtime
from ._scheduler import Task
from ._wait import Cancel


@dataclass(frozen=True)
class Backoff:
    seconds: float


type Job = Callable[[], Awaitable[Backoff | bool]]
"""Makes one attempt. It returns True if its task is finished, and False to give the task up."""


@dataclass(order=True)
class _Attempt:
    due: float
    current: Membership = field(compare=False)
    task: Task[Progress] = field(compare=False)


async def _run_job(task: Task[Progress]) -> Backoff | bool:
    if task.repeats_backoff:
        return Backoff(task.turnaround)
    job: Job = task.job
    start = time.monotonic()
    result = await job()
    if isinstance(result, Backoff):
        task.turnaround = time.monotonic() - start + result.seconds
    return result


class Workers:
    """Runs the attempts that a member's state machine starts. A backoff holds no thread."""

    def __init__(self, runtime: Runtime) -> None:
        self.halted = False  # no further attempt starts
        self._runtime = runtime
        self._ready: SimpleQueue[_Attempt | None] = SimpleQueue()  # for the threads; None ends a thread
        self._changed = runtime.monitor()  # guards the following, and is locked before a membership
        self._threads = 0
        self._active = 0  # attempts that are running, or about to
        self._running: dict[Task[Progress], asyncio.Task[object] | None] = {}
        self._retries: list[_Attempt] = []  # a heap
        self._has_timer = False
        self._has_news = False  # an attempt has ended since `wait_for_change` returned
        self._failure: BaseException | None = None

    def start_tasks(self, current: Membership) -> None:
        with self._changed.lock, current.lock:
            while not self.halted and not current.state.lost and (task := current.state.tasks.start()):
                self._dispatch(_Attempt(0, current, task))

    def _dispatch(self, attempt: _Attempt) -> None:
        self._active += 1
        if self._runtime is not THREADS:
            self._runtime.spawn(lambda: self._run_attempt(attempt), "malachi-handler")
            return
        # Threads are reused, because handlers keep database connections in thread-local storage.
        self._ready.put(attempt)
        if self._threads < self._active:
            self._threads += 1
            self._runtime.spawn(self._run_thread, "malachi-handler")

    async def wait_for_change(self, seconds: float, cancel: Cancel | None) -> None:
        """Wait until an attempt ends, or `cancel` is set."""
        with contextlib.suppress(MalachiError):  # the loop's next step reports a cancellation
            await self._changed.wait_until(lambda: self._has_news, cancel, seconds=seconds)
        self._has_news = False

    async def drain(self) -> None:
        """Wait until no attempt runs, and raise the first failure."""
        await self._changed.wait_until(lambda: not self._active)
        if self._failure:
            raise self._failure

    async def close(self, cause: BaseException | None) -> None:
        """Start no more attempts, and wait for the running ones. A cancellation is passed on."""
        with self._changed.lock:
            self.halted = True
            self._changed.notify()
            for task in self._running.values():
                if task and isinstance(cause, asyncio.CancelledError):
                    task.cancel()
        for _ in range(self._threads):
            self._ready.put(None)
        await self._changed.wait_until(lambda: not self._running)

    async def _run_thread(self) -> None:
        while attempt := self._ready.get():
            await self._run_attempt(attempt)

    async def _run_attempt(self, attempt: _Attempt) -> None:
        result: Backoff | bool = False
        with self._changed.lock:
            self._running[attempt.task] = None if self._runtime is THREADS else asyncio.current_task()
        with self._halt_on_failure():
            result = not self.halted and await _run_job(attempt.task)
        with self._changed.lock, self._halt_on_failure():
            del self._running[attempt.task]
            self._active -= 1
            self._has_news = True
            self._changed.notify()
            self._record_result(attempt, result)
            self.start_tasks(attempt.current)

    @contextlib.contextmanager
    def _halt_on_failure(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:  # the loop raises it
            with self._changed.lock:
                self._failure, self.halted = self._failure or error, True

    def _record_result(self, attempt: _Attempt, result: Backoff | bool) -> None:
        state = attempt.current.state
        with attempt.current.lock:
            if isinstance(result, Backoff):
                state.tasks.back_off(attempt.task)
                attempt.due = time.monotonic() + result.seconds
                heapq.heappush(self._retries, attempt)
            elif result:
                state.finish_task(attempt.task)
            elif not state.lost:  # an evicted member rejoins instead
                self.halted = True
        if self._retries and not self._has_timer:
            self._has_timer = True
            self._runtime.spawn(self._run_timer, "malachi-backoff")

    async def _run_timer(self) -> None:
        with self._halt_on_failure():
            while not self.halted:
                await self._await_retry()

    async def _await_retry(self) -> None:
        """End the first backoff when it is due, unless another becomes the first meanwhile."""

        def find_first() -> float:
            return self._retries[0].due if self._retries else math.inf

        with self._changed.lock:
            due = find_first()
        if await self._changed.wait_until(lambda: self.halted or find_first() < due, seconds=due - time.monotonic()):
            return
        with self._changed.lock:
            attempt = heapq.heappop(self._retries)
            with attempt.current.lock:
                attempt.current.state.tasks.retry(attempt.task)
            self.start_tasks(attempt.current)

"""The two ways to wait: by blocking a thread, or by suspending an asyncio task.

The logic of this package is written once, as coroutines that wait only through a `Runtime`. With
`THREADS` they never suspend, so `run` executes them on the caller's stack without an event loop.
"""

import asyncio
import contextlib
import contextvars
import inspect
import selectors
import socket
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future, wait
from typing import Any, cast

from connectrpc.code import Code

from ._errors import MalachiError, canceled
from ._process import check_fork, reset_after_fork
from ._wait import Cancel, raise_if_canceled

type Work = Callable[[], Coroutine[Any, Any, None]]
type Sockets = list[socket.socket]

# A signal handler cannot safely take a lock to wake a waiter, so waits check `cancel` this often.
_CANCEL_INTERVAL = 0.05
_LONGEST_WAIT = 3600
# How long a task may keep the event loop to itself.
_TIME_SLICE = 0.002


class Expired(Exception):  # noqa: N818
    """A deadline has passed. TimeoutError could also come from the application's signal handler."""


class NotAwaitedError(MalachiError):
    """The synchronous API was given an asynchronous function."""


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Execute a coroutine that waits through `THREADS`."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        return cast(T, done.value)
    raise RuntimeError("a synchronous call was suspended")


def _next_wait(deadline: float, cancel: Cancel | None) -> float:
    return max(min(deadline - time.monotonic(), _CANCEL_INTERVAL if cancel else _LONGEST_WAIT), 0)


def check_deadline(deadline: float, cancel: Cancel | None) -> None:
    raise_if_canceled(cancel)
    if time.monotonic() >= deadline:
        raise Expired


class Monitor(ABC):
    """A reentrant lock, and a way to wait for changes of the state that it guards."""

    def __init__(self) -> None:
        self.lock = threading.RLock()

    @abstractmethod
    def notify(self) -> None:
        """Wake all waiters. The caller holds the lock."""

    @abstractmethod
    async def _wait(self, done: Callable[[], bool], seconds: float) -> None: ...

    async def wait_until(
        self, done: Callable[[], bool], cancel: Cancel | None = None, *, seconds: float = float("inf")
    ) -> bool:
        """Return False after `seconds`. The caller does not hold the lock; `done` runs with it."""
        deadline = time.monotonic() + seconds
        while True:
            with self.lock:
                if done():
                    return True
            if cancel and cancel.is_set():
                raise canceled()
            if time.monotonic() >= deadline:
                return False
            await self._wait(done, _next_wait(deadline, cancel))


class Runtime(ABC):
    """Deadlines are on `time.monotonic`. Waits raise `Expired` at one, and CANCELED on `cancel`."""

    # How long an idle worker waits for more work before it ends.
    linger: float

    @abstractmethod
    def check_caller(self) -> None:
        """Raise an error if the caller must not use this runtime now."""

    @abstractmethod
    def monitor(self) -> Monitor: ...

    @abstractmethod
    def spawn(self, work: Work, name: str, on_cancel: Callable[[], None] | None = None) -> Callable[[], bool]:
        """Start a worker, and return a function that says whether it is alive.

        A worker that holds records needs `on_cancel`. It runs if others cancel the worker, as the
        end of `asyncio.run` does.
        """

    @abstractmethod
    async def wait_sockets(
        self, socks: Sockets, deadline: float, cancel: Cancel | None, *, write: bool
    ) -> socket.socket:
        """Wait until one of the sockets is readable or writable, and return it."""

    @abstractmethod
    async def resolve[T](self, result: T | Awaitable[T], timeout: float | None = None) -> T:
        """Return the result of an application's function, which may have to be awaited."""

    @abstractmethod
    async def compute[T](self, function: Callable[[], T]) -> T:
        """Call a function that takes milliseconds of CPU time and releases the GIL."""

    def must_share(self) -> bool:
        """Report whether a loop that may never have to wait should call `share` now."""
        return False

    @abstractmethod
    async def share(self) -> None:
        """Let other tasks run."""

    @abstractmethod
    async def _wait_future(self, future: Future[Any], seconds: float) -> None: ...

    async def sleep(self, seconds: float, cancel: Cancel | None) -> None:
        await self.monitor().wait_until(lambda: False, cancel, seconds=seconds)

    async def offload[T](
        self, function: Callable[[], T], name: str, deadline: float, cancel: Cancel | None
    ) -> Future[T]:
        """Call a function that may hang, on a thread of its own. Return its finished future."""
        future: Future[T] = Future()

        def call() -> None:
            try:
                future.set_result(function())
            except BaseException as error:
                future.set_exception(error)

        thread = threading.Thread(target=contextvars.copy_context().run, args=(call,), name=name, daemon=True)
        try:
            thread.start()
        except RuntimeError:
            if threading.main_thread().is_alive():
                raise
            call()  # some versions of Python start no threads at exit
        while not future.done():
            check_deadline(deadline, cancel)
            await self._wait_future(future, _next_wait(deadline, cancel))
        return future


class _ThreadMonitor(Monitor):
    def __init__(self) -> None:
        super().__init__()
        self._condition = threading.Condition(self.lock)

    def notify(self) -> None:
        self._condition.notify_all()

    async def _wait(self, done: Callable[[], bool], seconds: float) -> None:
        with self.lock:
            self._condition.wait_for(done, seconds)


class _Threads(Runtime):
    linger = 1

    def check_caller(self) -> None:
        pass

    def monitor(self) -> Monitor:
        return _ThreadMonitor()

    def spawn(self, work: Work, name: str, on_cancel: Callable[[], None] | None = None) -> Callable[[], bool]:
        thread = threading.Thread(target=lambda: run(work()), name=name, daemon=True)
        thread.start()
        return thread.is_alive

    async def wait_sockets(
        self, socks: Sockets, deadline: float, cancel: Cancel | None, *, write: bool
    ) -> socket.socket:
        with selectors.DefaultSelector() as selector:
            for sock in socks:
                selector.register(sock, selectors.EVENT_WRITE if write else selectors.EVENT_READ)
            while not (ready := selector.select(_next_wait(deadline, cancel))):
                check_deadline(deadline, cancel)
            return cast(socket.socket, ready[0][0].fileobj)

    async def resolve[T](self, result: T | Awaitable[T], timeout: float | None = None) -> T:
        if inspect.isawaitable(result):
            if inspect.iscoroutine(result):
                result.close()
            raise NotAwaitedError(Code.INVALID_ARGUMENT, "a callback is asynchronous: use the asyncio classes")
        return result

    async def compute[T](self, function: Callable[[], T]) -> T:
        return function()

    async def share(self) -> None:
        pass

    async def _wait_future(self, future: Future[Any], seconds: float) -> None:
        wait([future], seconds)


class _TaskMonitor(Monitor):
    def __init__(self) -> None:
        super().__init__()
        self._waiters: dict[asyncio.Event, None] = {}  # in their order

    def notify(self) -> None:
        for waiter in self._waiters:
            waiter.set()

    async def _wait(self, done: Callable[[], bool], seconds: float) -> None:
        waiter = asyncio.Event()
        self._waiters[waiter] = None
        try:
            await _wait_event(waiter, seconds)
        finally:
            del self._waiters[waiter]


async def _wait_event(event: asyncio.Event, seconds: float) -> None:
    timer = asyncio.get_running_loop().call_later(seconds, event.set)
    try:
        await event.wait()
    finally:
        timer.cancel()


class Tasks(Runtime):
    """It serves one event loop at a time, because a task cannot wake those of another loop."""

    linger = 0

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()  # the loop's references are weak
        self._share_at = 0.0
        reset_after_fork(self)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._writers: set[asyncio.Task[None]] = set()

    def check_caller(self) -> None:
        if (loop := asyncio.get_running_loop()) is self._loop:
            return
        check_fork()
        with self._lock:
            if self._loop and (self._loop.is_running() or not all(task.done() for task in list(self._writers))):
                if self._loop.is_closed():
                    raise MalachiError(
                        Code.FAILED_PRECONDITION,
                        "the event loop of this AsyncClient was closed with unflushed records, which may be lost: "
                        "create a new client, and flush or close its producers before you close their loop",
                    )
                raise MalachiError(
                    Code.FAILED_PRECONDITION,
                    "this AsyncClient belongs to another event loop, which is still running or has unflushed records: "
                    "give each loop its own client, producers and consumers, or use the synchronous classes",
                )
            self._loop = loop

    def monitor(self) -> Monitor:
        return _TaskMonitor()

    def spawn(self, work: Work, name: str, on_cancel: Callable[[], None] | None = None) -> Callable[[], bool]:
        # Not create_task, whose factory may be eager: the caller must record the worker first.
        task = asyncio.Task(work(), name=name, context=contextvars.Context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if on_cancel:
            self._writers.add(task)
            task.add_done_callback(self._writers.discard)
            task.add_done_callback(lambda _: on_cancel() if task.cancelled() else None)
        return lambda: not task.done()

    async def wait_sockets(
        self, socks: Sockets, deadline: float, cancel: Cancel | None, *, write: bool
    ) -> socket.socket:
        loop, woken, ready = asyncio.get_running_loop(), asyncio.Event(), list[socket.socket]()

        def on_ready(sock: socket.socket) -> None:
            ready.append(sock)
            woken.set()

        try:
            for sock in socks:
                (loop.add_writer if write else loop.add_reader)(sock.fileno(), on_ready, sock)
            while True:
                await _wait_event(woken, _next_wait(deadline, cancel))
                if ready:
                    return ready[0]
                check_deadline(deadline, cancel)
                woken.clear()
        finally:  # before the socket is closed, and its descriptor reused
            for sock in socks:
                (loop.remove_writer if write else loop.remove_reader)(sock.fileno())

    async def resolve[T](self, result: T | Awaitable[T], timeout: float | None = None) -> T:
        if not inspect.isawaitable(result):
            return result
        try:
            async with asyncio.timeout(timeout) as limit:
                return cast(T, await result)
        except TimeoutError:
            if limit.expired():
                raise Expired from None
            raise

    async def compute[T](self, function: Callable[[], T]) -> T:
        return (await self.offload(function, "malachi-compute", float("inf"), None)).result()

    def must_share(self) -> bool:
        return time.monotonic() >= self._share_at

    async def share(self) -> None:
        await asyncio.sleep(0)
        self._share_at = time.monotonic() + _TIME_SLICE

    async def _wait_future(self, future: Future[Any], seconds: float) -> None:
        loop, done = asyncio.get_running_loop(), asyncio.Event()

        def wake(_: object) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(done.set)

        future.add_done_callback(wake)
        await _wait_event(done, seconds)


THREADS: Runtime = _Threads()

"""The synchronous and the asyncio interface of a consumer group member."""

import asyncio
import contextlib
import math
import sys
import weakref
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator
from typing import Self

from ._base import AsyncClientBase, SyncClientBase
from ._consumer import AsyncRestarting, Restarting
from ._errors import check_count, check_range
from ._grouploop import BaseGroupConsumer
from ._handler import Handling
from ._member import Shape
from ._pipeline import ProcessHandler, process_pages
from ._records import Record
from ._runtime import run

_RECORD, _PAGE = Shape(1), Shape(sys.maxsize)


class GroupConsumer(BaseGroupConsumer):
    """A member of a consumer group. `BaseGroupConsumer` describes it, and lists the arguments."""

    _client_type = SyncClientBase

    def __iter__(self) -> Iterator[Record]:
        return self._run(_RECORD, _only)

    def pages(self) -> Iterable[list[Record]]:
        """Yield the records page by page, for handlers that write them in bulk."""
        return Restarting(lambda: self._run(_PAGE, list))

    def batches(self, *, max_records: int = 500, max_wait: float = 1) -> Iterable[list[Record]]:
        """Yield lists of `max_records`, or fewer after `max_wait` seconds or for a rebalance."""
        shape = _batch_shape(max_records, max_wait)
        return Restarting(lambda: self._run(shape, list))

    def handle(
        self,
        handler: Callable[[Record], object],
        *,
        max_attempts: int = 3,
        min_backoff: float = 0.1,
        max_backoff: float = 10,
        dead_letter_topic: str | None = None,
        concurrency: int = 1,
    ) -> None:
        """Call a function for each record until `stop`, and retry it in place if it raises.

        After the last attempt, the record goes to `dead_letter_topic`. Without one, the handler's
        exception is raised, and the record stays uncommitted.

        With a `concurrency` above 1, that many records are handled at a time, on threads. Each key
        keeps its order, and records without a key have none. It excludes `before_commit`.
        """
        run(Handling(self, handler, max_attempts, min_backoff, max_backoff, dead_letter_topic, concurrency).run())

    def process(self, handler: ProcessHandler) -> None:
        """Call a function for each page until `stop`, and commit its output with the page.

        The output of each record is stored exactly once, although the handler can get a record
        again. If the handler raises, the page is not committed, and its exception is raised.
        """
        run(process_pages(self, handler))

    def commit(self) -> None:
        """Commit the finished records, and inside the loop also the current one."""
        run(self._commit())

    def close(self) -> None:
        """Commit the processed records, unless commits are manual, and leave the group."""
        run(self._close(None))

    def __enter__(self) -> Self:
        self._in_with = True
        return self

    def __exit__(self, _kind: object, cause: BaseException | None, _traceback: object) -> None:
        run(self._close(cause))

    def _run[T](self, shape: Shape, present: Callable[[list[Record]], T]) -> Iterator[T]:
        loop, cause = object(), None
        run(self._begin_loop(loop))
        try:
            records = None
            while records := records or run(self._next_delivery(loop, shape)):
                yield present(records)
                records = self._finish_delivery(loop, shape)
        except BaseException as error:
            cause = error
            raise
        finally:
            run(self._end_loop(loop, cause))


class AsyncGroupConsumer(BaseGroupConsumer):
    """`GroupConsumer` for asyncio. Its callbacks may be coroutine functions.

    Use it in `async with`. Otherwise a loop that ends early leaves the group only when asyncio
    finalizes its generator.
    """

    _client_type = AsyncClientBase

    def _reset(self) -> None:
        super()._reset()
        self._turn = asyncio.Lock()
        self._holder: object = None  # the task whose turn it is

    @contextlib.asynccontextmanager
    async def _take_turn(self) -> AsyncIterator[None]:
        """Exclude the task in which asyncio finalizes an abandoned loop.

        If its flush overlapped with another flush or loop, buffered output would count as durable.
        """
        self._runtime.check_caller()
        if self._holder is asyncio.current_task():  # a callback, such as on_lost, calls the member
            yield
            return
        async with self._turn:
            self._holder = asyncio.current_task()
            try:
                yield
            finally:
                self._holder = None

    async def _leave(self, cause: BaseException | None) -> None:
        async with self._take_turn():
            await super()._leave(cause)

    async def _wait_for_leave(self) -> None:
        async with self._take_turn():
            pass

    def __aiter__(self) -> AsyncIterator[Record]:
        return self._run(_RECORD, _only)

    def pages(self) -> AsyncIterable[list[Record]]:
        """Yield the records page by page, for handlers that write them in bulk."""
        return AsyncRestarting(lambda: self._run(_PAGE, list))

    def batches(self, *, max_records: int = 500, max_wait: float = 1) -> AsyncIterable[list[Record]]:
        """Yield lists of `max_records`, or fewer after `max_wait` seconds or for a rebalance."""
        shape = _batch_shape(max_records, max_wait)
        return AsyncRestarting(lambda: self._run(shape, list))

    async def handle(
        self,
        handler: Callable[[Record], object],
        *,
        max_attempts: int = 3,
        min_backoff: float = 0.1,
        max_backoff: float = 10,
        dead_letter_topic: str | None = None,
        concurrency: int = 1,
    ) -> None:
        """Await a function for each record, as `GroupConsumer.handle` describes."""
        await self._wait_for_leave()
        await Handling(self, handler, max_attempts, min_backoff, max_backoff, dead_letter_topic, concurrency).run()

    async def process(self, handler: ProcessHandler) -> None:
        """Await a function for each page, as `GroupConsumer.process` describes."""
        await self._wait_for_leave()
        await process_pages(self, handler)

    async def commit(self) -> None:
        """Commit the finished records, and inside the loop also the current one."""
        async with self._take_turn():
            await self._commit()

    async def close(self) -> None:
        """Commit the processed records, unless commits are manual, and leave the group."""
        await self._close(None)

    async def __aenter__(self) -> Self:
        self._in_with = True
        return self

    async def __aexit__(self, _kind: object, cause: BaseException | None, _traceback: object) -> None:
        await self._close(cause)

    def _run[T](self, shape: Shape, present: Callable[[list[Record]], T]) -> AsyncIterator[T]:
        loop = object()
        iterator = self._iterate(loop, shape, present)
        # asyncio finalizes the generator too late for a commit that directly follows the loop.
        weakref.finalize(iterator, self._drop_delivery, loop).atexit = False
        return iterator

    async def _iterate[T](self, loop: object, shape: Shape, present: Callable[[list[Record]], T]) -> AsyncIterator[T]:
        await self._wait_for_leave()
        await self._begin_loop(loop)
        cause = None
        try:
            records = None
            while records := records or await self._next_delivery(loop, shape):
                yield present(records)
                records = self._finish_delivery(loop, shape)
        except BaseException as error:
            cause = error
            raise
        finally:
            await self._end_loop(loop, cause)


def _only(records: list[Record]) -> Record:
    return records[0]


def _batch_shape(max_records: int, max_wait: float) -> Shape:
    check_count("max_records", max_records, 1, math.inf)
    check_range("max_wait", max_wait, 0, math.inf)
    return Shape(max_records, max_wait)

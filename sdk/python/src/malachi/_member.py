"""The state machine of one membership in a consumer group.

It decides what is delivered and committed. It does no I/O and reads no clock. A record passes these
stages, in order:

    fetched    it is in a page that a broker returned
    delivered  the application has received it
    processed  the application has finished with it
    flushed    the application's output is durable, so it may be committed
    committed  the group has recorded it

Requests only ever carry the flushed position.
"""

import enum
import math
from dataclasses import dataclass, field, replace

from ._scheduler import Scheduler, Slice, Task, interleave, overlaps
from ._search import CrashSearch, Precaution

type Place = tuple[Slice, int]
"""The slice of a record's range, and the offset after the record."""

# A member that is not polling has no other way to learn of a rebalance.
_BUSY_HEARTBEAT = 1


class Step(enum.Enum):
    DELIVER = enum.auto()  # `deliver`, then `finish` only if the application has processed them
    POLL = enum.auto()  # `start_poll`, then `accept_page`
    FLUSH = enum.auto()  # `mark_flushed` if the application's output is durable, or else `rewind`
    COMMIT = enum.auto()  # `build_request`, then `end_commit`
    HEARTBEAT = enum.auto()  # the lease has expired: `renew`
    REWIND = enum.auto()  # `rewind`
    ABANDON = enum.auto()  # `rewind`: others have waited a whole session for a manual commit
    AWAIT_TASKS = enum.auto()  # until one ends an attempt, at most for `wait_limit`
    RELEASE = enum.auto()  # commit with `build_release`, then `end_commit`
    REJOIN = enum.auto()  # with a new Member
    STOP = enum.auto()


@dataclass(frozen=True)
class Config:
    session: float
    commit_every: float
    manual: bool = False  # the application decides when to commit
    can_flush: bool = False  # the application buffers output, and can be asked to flush it


@dataclass(frozen=True)
class Shape:
    """How many records a delivery has at most, and how long a batch waits for more."""

    records: int
    wait: float | None = None  # None: deliveries do not span pages
    handlers: int = 1  # above 1, the driver uses `detach`


@dataclass
class Mark:
    """A position between two records."""

    cursor: str = ""  # the start of a page
    offsets: dict[Slice, int] = field(default_factory=dict)  # of the ranges that advanced in it
    fetched: str = ""  # the end of that page, if there are offsets

    def copy(self) -> Mark:
        return replace(self, offsets=dict(self.offsets))


@dataclass
class Request:
    member: str  # empty: join
    cursor: str  # where a poll reads; empty: at the committed position
    commit: Mark
    serial: int
    attempt: Place | None = None
    # The final position of each range to release in `generation`. It is valid only in that slice.
    releases: dict[Slice, Mark] = field(default_factory=dict)
    generation: int = 0


@dataclass(frozen=True)
class Assignment:
    version: int = 0
    generation: int = 0
    revoked: bool = False  # another member is waiting for one of the ranges
    commit_wanted: bool = False
    owned: frozenset[Slice] = frozenset()
    releasable: frozenset[Slice] = frozenset()  # the revoked ones, if the broker can release each
    suspects: dict[Slice, float] = field(default_factory=dict)  # see `CrashSearch`


@dataclass
class Page[T]:
    cursor: str
    records: list[T]
    places: list[Place]  # of each record; each range has only one slice
    has_gaps: bool = False
    split_pending: bool = False  # a commit would let the group assign new ranges
    last: bool = False  # the member has read everything that it was asked to read
    generation: int = 0  # of the assignment in the same response
    done: int = 0


@dataclass
class _Batch[T]:
    due: float
    end: Mark  # becomes the processed position when the application has finished the batch
    records: list[T] = field(default_factory=list)


@dataclass
class Progress:
    """What a task adds to the processed position."""

    step: Mark = field(default_factory=Mark)
    next_page: str = ""  # if not empty, the cursor of a page that begins before any later task

    def apply(self, mark: Mark) -> Mark:
        """Return the mark after the task. It can modify its argument."""
        if self.next_page:
            return Mark(self.next_page)
        mark.offsets.update(self.step.offsets)
        mark.fetched = self.step.fetched
        return mark


class Member[T]:
    def __init__(self, config: Config) -> None:
        self.id = ""  # empty before the join
        self.lost = False
        self._config = config
        self._assignment = Assignment()
        self._owned_until = -math.inf
        self._last_sent = -math.inf

        self._fetched = ""  # the cursor after the latest page
        self._page: Page[T] | None = None  # while it has records that are not processed or gathered
        self._batch: _Batch[T] | None = None
        self._pending = 0  # records that are delivered and not processed
        self.tasks: Scheduler[Progress] = Scheduler(1)
        self._tasks_are_last = False  # the latest page was the last, but tasks were unfinished
        self._processed = Mark()
        self._flushed = Mark()
        self._unflushed = False  # the application has processed records or gaps after `_flushed`
        self._serial = 0  # counts the changes of `_flushed`
        self._committed = 0  # the highest serial that a broker has acknowledged

        self._commit_at = math.inf
        self._urgent = False
        self._at_end = False
        self._resuming = False
        self._released = 0  # the member holds no record of a range revoked in this generation
        self._blocking_since = math.inf  # other members have been waiting for a flush

        self.search = CrashSearch(config.commit_every)

    def next(self, now: float, shape: Shape, *, stopping: bool) -> Step:
        """Return the next step. It must not be called during a delivery."""
        blocking = self._unflushed and self._assignment.commit_wanted
        self._blocking_since = min(self._blocking_since, now) if blocking else math.inf
        self.tasks.limit = shape.handlers
        if shape.handlers > 1 and not self.lost:
            self._plan_tasks(stopping)
            if stopping and self.tasks.window:
                return Step.STOP if self.tasks.backing_off else Step.AWAIT_TASKS
        if stopping:
            return Step.STOP
        if self.lost:
            return Step.REJOIN
        if self.id and not self.holds_lease(now):  # another member may be past these records
            return Step.HEARTBEAT
        while not self._is_batch_due(now, shape):
            if step := self._choose_duty(now):
                return step
            self._urgent = False
            if self.tasks.window and self._must_await_tasks:
                return Step.AWAIT_TASKS
            if not self._page:
                return Step.POLL
            if shape.wait is None:
                break
            self._gather(self._page, shape.records, now + shape.wait)
        return Step.DELIVER

    @property
    def _holds_revoked(self) -> bool:
        return self._assignment.revoked and self._released != self._assignment.generation

    @property
    def _must_drain(self) -> bool:
        return self._holds_revoked and not self._assignment.releasable

    @property
    def _must_await_tasks(self) -> bool:
        return self._tasks_are_last or self._must_drain or self.tasks.draining or not self.tasks.has_room

    def _plan_tasks(self, stopping: bool) -> None:
        a = self._assignment
        self.tasks.plan(a.generation, a.owned, a.releasable, drain=stopping or self._must_drain)
        self._advance_past_tasks()
        if self.tasks.must_rewind:
            self.mark_flushed()  # a concurrent member buffers no output
            self.rewind()
        self._urgent |= self._unflushed and self._holds_revoked and not self.tasks.window

    def _is_batch_due(self, now: float, shape: Shape) -> bool:
        if not self._batch or self._resuming:
            return False
        cannot_wait = self._urgent or self._at_end
        return cannot_wait or len(self._batch.records) >= shape.records or now >= self._batch.due

    def _choose_duty(self, now: float) -> Step | None:
        """Return what must happen before more records are fetched or delivered."""
        config, assignment = self._config, self._assignment
        if self.tasks.list_releasable():
            return Step.RELEASE
        due = self._urgent or self._at_end or now >= self._commit_at
        if self._unflushed and ((due and not config.manual) or (self._urgent and config.can_flush)):
            return Step.FLUSH
        if due and self._committed < self._serial:
            return Step.COMMIT
        if self._at_end:
            return Step.STOP
        # Only undelivered records keep a revoked range here.
        can_release = self._holds_revoked and self._page and not self._unflushed
        if self._resuming or (can_release and not self.tasks.window):
            return Step.REWIND
        # Before a merge, the others need the rest of the page processed anyway.
        overdue = now - self._blocking_since > config.session and (assignment.revoked or not self._page)
        return Step.ABANDON if overdue and config.manual and not config.can_flush else None

    def resume(self) -> None:
        """Start a loop, at the first record that the previous one has not processed."""
        self._pending = 0
        self._at_end = False
        if self._batch:
            self._resuming = True
            self._urgent = not self._config.manual

    def drop_delivery(self) -> None:
        """Record that the loop has ended before the delivered records were processed."""
        self._pending = 0

    def start_poll(self) -> Request:
        if self._unflushed and not self._config.manual and not self._config.can_flush:
            self.mark_flushed()
        if not self._unflushed and not self._batch and not self.tasks.window:  # there is nothing to drop
            self._released = self._assignment.generation
        return self.build_request()

    def wait_limit(self, now: float) -> float:
        """Return how long to wait for records or tasks."""
        flush_at = self._commit_at if self._unflushed and not self._config.manual else math.inf
        return max(min(flush_at, self._batch.due if self._batch else math.inf) - now, 0)

    def accept_page(self, request: Request, member: str, page: Page[T], now: float) -> None:
        if not self.id:
            self.id, self._flushed = member, Mark(page.cursor)
            self._commit_at = now + self._config.commit_every
        self._committed = max(self._committed, request.serial)
        self._page, self._fetched = page, page.cursor
        self._unflushed |= page.has_gaps
        self._urgent |= page.split_pending and not self._config.manual
        self._tasks_are_last = page.last and not page.records
        if not page.records:
            # After its tasks, the member polls again, because it may have got other ranges.
            self._at_end = page.last and not self.tasks.window
            self._finish_page()
        elif self.tasks.limit > 1:
            order = interleave([where for (where, _), _ in zip(page.places, page.records, strict=True)])
            page.records, page.places = [page.records[i] for i in order], [page.places[i] for i in order]

    def _finish_page(self) -> None:
        self._page = None
        self._urgent |= self._assignment.commit_wanted
        if self._batch:
            self._batch.end = Mark(self._fetched)
            return
        if self.tasks.window:
            self.tasks.window[-1].progress.next_page = self._fetched
            return
        self._processed = Mark(self._fetched)
        if not self._unflushed and self._flushed.cursor != self._fetched:
            self.mark_flushed()

    def _advance(self, mark: Mark, page: Page[T], count: int) -> None:
        """Move a mark past the next records of the page."""
        mark.offsets.update(page.places[page.done : page.done + count])
        mark.fetched = page.cursor if mark.offsets else ""
        page.done += count
        if page.done >= len(page.records):
            self._finish_page()

    def _gather(self, page: Page[T], limit: int, due: float) -> None:
        batch = self._batch = self._batch or _Batch(due, self._processed.copy())
        records = page.records[page.done : page.done + limit - len(batch.records)]
        batch.records += records
        self._advance(batch.end, page, len(records))

    def deliver(self, shape: Shape) -> list[T]:
        page = self._page or Page("", [], [])
        records = list(self._batch.records) if self._batch else page.records[page.done : page.done + shape.records]
        self._pending = len(records)
        return records

    def finish(self) -> None:
        """Mark the delivered records as processed."""
        count, self._pending = self._pending, 0
        if not count:
            return
        self._unflushed = True
        if self._batch:
            self._processed, self._batch = self._batch.end, None
            self._urgent |= not self._config.manual  # the next batch may take long
        elif self._page:
            self._advance(self._processed, self._page, count)

    def detach(self, key: bytes | None, size: int, job: object) -> None:
        """Turn the delivered record into a task, instead of calling `finish`.

        While there are tasks, every delivery must become one, and no other loop may start. It needs
        automatic commits without `can_flush`.
        """
        progress, self._pending = Progress(), 0
        if page := self._page:
            where = page.places[page.done][0]
            self.tasks.add(Task(progress, where, key, size, job), page.generation)
            self._advance(progress.step, page, 1)

    def finish_task(self, task: Task[Progress]) -> None:
        """Tasks finish in any order. The processed position stays below the oldest unfinished."""
        self.tasks.finish(task)
        self._advance_past_tasks()

    def _advance_past_tasks(self) -> None:
        for progress in self.tasks.take_processed():
            self._processed = progress.apply(self._processed)
            self._unflushed = True

    def build_release(self) -> Request:
        request = replace(self.build_request(), generation=self.tasks.generation)
        for where in self.tasks.offer():
            # The mark can pass unfinished tasks of other slices: the group ignores it there.
            mark = self._processed.copy()
            for task in self.tasks.window:
                if not task.finished and overlaps(where, task.slice):
                    break
                mark = task.progress.apply(mark)
            request.releases[where] = mark
        return request

    def list_crowded(self) -> list[Slice]:
        """Return the slices that the next page should leave out, if it can."""
        return self.tasks.list_crowded(len(self._assignment.owned))

    def may_read_ahead(self, request: Request) -> bool:
        """Report whether a request reads the next page, and no rebalance waits for a newer one."""
        rebalancing = self._assignment.revoked or self._assignment.commit_wanted
        return bool(request.cursor) and request.cursor == self._fetched and not rebalancing

    def advance(self, now: float) -> list[T] | None:
        """Do `finish`, `next` and `deliver` at once, for a loop over single records.

        It covers only the usual case, in which nothing is due. Otherwise it has no effect.
        """
        page, mark = self._page, self._processed
        if not page or not self._pending or self._batch or page.done + 1 == len(page.records):
            return None
        if self._urgent or self._config.manual or now >= self._commit_at or not self.holds_lease(now):
            return None
        self._unflushed = True
        where, end = page.places[page.done]
        mark.offsets[where], mark.fetched = end, page.cursor
        page.done += 1
        return [page.records[page.done]]

    @property
    def needs_flush(self) -> bool:
        return self._unflushed

    @property
    def holds_records(self) -> bool:
        """Whether the application has received records that may not be committed yet."""
        return self._unflushed or self._pending > 0 or bool(self.tasks.window)

    def mark_flushed(self) -> None:
        """Record that the output of all processed records is durable."""
        self._flushed = self._processed.copy()
        self._serial += 1
        self._unflushed = False

    def build_request(self, *, attempt: bool = False) -> Request:
        """With `attempt`, announce the delivered record, which commits all earlier ones."""
        request = Request(self.id, self._fetched, self._flushed, self._serial)
        if attempt and self._page and not self._unflushed:
            request.attempt = self._page.places[self._page.done]
        return request

    def end_commit(self, request: Request, now: float) -> None:
        self._committed = max(self._committed, request.serial)
        self._commit_at = now + self._config.commit_every
        self._urgent &= self._unflushed or self._batch is not None  # the response may want more

    def rewind(self) -> None:
        """Continue at the flushed position."""
        self._fetched = ""
        self._processed = self._flushed.copy()
        self._page = self._batch = None
        self.tasks = Scheduler(self.tasks.limit)
        self._pending = 0
        self._unflushed = self._resuming = self._at_end = False

    def renew(self, sent_at: float, seconds: float, assignment: Assignment) -> None:
        """Record a successful call. The lease runs from when it was sent."""
        self._owned_until = max(self._owned_until, sent_at + seconds)
        self._last_sent = max(self._last_sent, sent_at)
        if assignment.version < self._assignment.version:  # responses arrive in any order
            return
        self._assignment = assignment
        self._urgent |= assignment.revoked or (assignment.commit_wanted and not self._page)
        self.search.observe(assignment.generation, assignment.owned, assignment.suspects)

    def holds_lease(self, now: float) -> bool:
        return not self.lost and now < self._owned_until

    def needs_heartbeat(self, now: float, *, polling: bool) -> bool:
        interval = min(self._config.session / 3, math.inf if polling else _BUSY_HEARTBEAT)
        return bool(self.id) and not self.lost and now - self._last_sent >= interval

    def next_precaution(self, appended: float, now: float) -> Precaution | None:
        """Call it once for each delivered record, if the member has a dead-letter topic."""
        if not self._page:
            return None
        where, _ = self._page.places[self._page.done]
        return self.search.next(where, appended, now, concurrent=self.tasks.limit > 1)

    @property
    def can_run_alone(self) -> bool:
        """Whether the delivered record may be announced, which commits all earlier ones."""
        page = self._page
        return page is not None and self.tasks.can_run_alone(page.places[page.done][0], page.generation)

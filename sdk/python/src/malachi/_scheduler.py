"""Decides which tasks of a concurrent member run. It does no I/O and reads no clock.

A revoked range is handed over in three stages, while the member's other ranges continue:

    held     its tasks up to the last started one finish, and the later ones are parked
    offered  the member has sent a release, so the parked tasks must never start
    gone     the range has another owner, so its parked tasks and fetched records are dropped

A parked task is unfinished, so no commit passes it. If the broker cannot release single ranges, or
an offer has failed, the member drains instead: it holds the whole keyspace, and then returns to its
commit.

The backoffs of a bad record free their handler. In an outage of the handler's database, that would
let the whole window use its attempts at once. So a failed task is a suspect until successful first
attempts have made up the lead of the failed ones. A suspect needs a turn to retry, and there are
only as many turns as tasks could run if each backoff kept its handler. Once the lead reaches eight,
each suspect also keeps a handler, which bounds their number.

This is a port of Go's internal/core/group/member, and runs sdk/testdata/members.txt.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

type Slice = tuple[int, int]
"""The prefix and the depth of a part of the keyspace."""

KEYSPACE: Slice = (0, 0)
# How far a member may get ahead of its oldest unfinished task.
MAX_WINDOW = 10_000
# It counts finished tasks too, because an unfinished one can keep their page in memory.
_MAX_WINDOW_BYTES = 64 << 20
# Bounds the tasks that wait for their key.
_BACKLOG_PER_HANDLER = 4
# An outage begins when failed first attempts lead successful ones by so many.
_OUTAGE_LEAD = 8
# The most releases that a broker takes in one call.
_MAX_OFFERS = 16


def overlaps(a: Slice, b: Slice) -> bool:
    depth = min(a[1], b[1])
    return a[0] >> (a[1] - depth) == b[0] >> (b[1] - depth)


def overlaps_any(where: Slice, others: Iterable[Slice]) -> bool:
    return any(overlaps(where, other) for other in others)


def interleave(slices: Sequence[Slice]) -> list[int]:
    """Return the indexes of a page's records, with each range's spread evenly and kept in order."""
    totals, seen, places = Counter(slices), Counter[Slice](), []
    for where in slices:
        places.append(seen[where] / totals[where])
        seen[where] += 1
    return sorted(range(len(slices)), key=places.__getitem__)


@dataclass(eq=False, slots=True)
class Task[P]:
    """A delivered record that the application handles while it receives later ones."""

    progress: P  # belongs to the member
    slice: Slice
    key: bytes | None  # None: it has no order
    size: int
    job: Any = None  # belongs to the driver
    started: bool = False
    failed: bool = False  # an attempt has
    finished: bool = False
    parked: bool = False
    repeats_backoff: bool = False  # when it starts, the driver makes no attempt, and backs off for `turnaround`
    turnaround: float = 0  # the seconds of the last attempt and its backoff; belongs to the driver


class Scheduler[P]:
    """At most `limit` tasks run at a time, and those of a key run in order."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.window: deque[Task[P]] = deque()  # in the order of delivery, from the oldest unfinished task
        self.backing_off = 0  # including the deferred tasks
        self._bytes = 0  # of the window
        self._unfinished = 0
        self._running = 0
        self._queues: dict[bytes, deque[Task[P]]] = {}  # the unfinished tasks of each key, unless parked
        self._ready: deque[Task[P]] = deque()  # they wait only for a handler
        self._waiting: set[Task[P]] = set()  # for their key, unless its first task has failed

        self._lead = 0  # of failed over successful first attempts, from 0 to _OUTAGE_LEAD
        self._is_outage = False
        self._is_confirmed = False  # the outage's failures cannot be those of one bad key
        self._suspects: set[Task[P]] = set()  # unfinished, and have failed since the lead was 0
        self._resting = 0  # the suspects that are not running
        self._turns: set[Task[P]] = set()  # the suspects that may retry
        self._deferred: deque[Task[P]] = deque()  # the suspects that have ended a backoff without a turn

        self.draining = False
        self.generation = 0  # of the last plan
        self._held: dict[Slice, int] = {}  # each with its unfinished tasks that are not parked
        self._offered: set[Slice] = set()
        self._offered_in = 0  # the generation of the last offer; a release starts another
        self._gone: dict[Slice, int] = {}  # the first generation in which the member did not own it

    @property
    def has_room(self) -> bool:
        """Whether the member should take another record."""
        backlog = _BACKLOG_PER_HANDLER * self.limit
        has_idle_handler = self._taken + len(self._ready) < self.limit
        too_large = self._bytes >= _MAX_WINDOW_BYTES and self._unfinished >= self.limit + backlog
        # In an outage, reading past a frequent key would only find more records that fail.
        is_full = self._is_backlog_full(with_suspects=self._is_confirmed)
        return has_idle_handler and not is_full and len(self.window) < MAX_WINDOW and not too_large

    @property
    def _taken(self) -> int:
        """The number of handlers that run a task, or are kept for one."""
        return self._running + (self._resting if self._is_outage else 0)

    @property
    def _has_free_turn(self) -> bool:
        """A full backlog allows one turn: the member has found other keys only by reading on."""
        return not self._turns or (len(self._turns) < self.limit and not self._is_backlog_full(with_suspects=True))

    def _is_backlog_full(self, *, with_suspects: bool) -> bool:
        backlog = len(self._waiting)
        if with_suspects:
            backlog += sum(len(self._queues[task.key]) - 1 for task in self._suspects if task.key is not None)
        return backlog >= _BACKLOG_PER_HANDLER * self.limit

    @property
    def must_rewind(self) -> bool:
        """Whether a drain has ended, and has left records that must be fetched again."""
        idle = not (self._running or self._ready or self.backing_off)
        return self.draining and idle and bool(self.window or self._offered)

    def can_run_alone(self, where: Slice, generation: int) -> bool:
        return not self.window and not overlaps_any(where, self._held) and not self._is_gone(where, generation)

    def _is_gone(self, where: Slice, generation: int) -> bool:
        """A record of a released range stays void even if the range has returned."""
        return any(generation < since and overlaps(where, gone) for gone, since in self._gone.items())

    def add(self, task: Task[P], generation: int) -> None:
        """Take a task from a page of this generation, unless its range has been released since."""
        if self._is_gone(task.slice, generation):
            return
        self.window.append(task)
        self._bytes += task.size
        self._unfinished += 1
        task.parked = overlaps_any(task.slice, self._held)
        if not task.parked:
            self._enqueue(task)

    def _enqueue(self, task: Task[P]) -> None:
        first = task
        if task.key is not None:
            self._queues.setdefault(task.key, deque()).append(task)
            first = self._queues[task.key][0]
        if task.started:
            return
        if first is task:
            self._ready.append(task)
        elif not first.failed:
            self._waiting.add(task)

    def start(self) -> Task[P] | None:
        """Return the next task to attempt. The attempt ends with `finish` or `back_off`."""
        if not self._ready or self._running >= self.limit:
            return None
        # A task with a turn ignores the kept handlers, or the suspects would wait for each other.
        if self._ready[0] not in self._turns and self._taken >= self.limit:
            return None
        task = self._ready.popleft()
        self._running += 1
        if task in self._suspects:
            self._resting -= 1
        task.started = True
        return task

    def back_off(self, task: Task[P]) -> None:
        """End a failed attempt until `retry`. The task stays first in its key's queue."""
        self._running -= 1
        self.backing_off += 1
        task.repeats_backoff = False
        if task.key is not None:  # or the key's later tasks would soon stop all other keys
            self._waiting.difference_update(self._queues[task.key])
        if not task.failed:  # the retries of scattered bad records can all fail at once
            self._note_first_failure(task)
        if task in self._suspects:
            self._resting += 1
            if self._has_free_turn:
                self._turns.add(task)

    def _note_first_failure(self, task: Task[P]) -> None:
        task.failed = True
        # A suspect is first in its key's queue, so it has another key than this task.
        if self._lead == _OUTAGE_LEAD and self._suspects:
            self._is_confirmed = True
        self._lead = min(self._lead + 1, _OUTAGE_LEAD)
        if self._lead == _OUTAGE_LEAD:
            self._is_outage = True
        self._suspects.add(task)

    def _note_finish(self, task: Task[P]) -> None:
        self._suspects.discard(task)
        self._turns.discard(task)
        if not task.failed:
            self._lead = max(self._lead - 1, 0)
        if self._lead == 0:
            self._ready.extend(self._deferred)
            self.backing_off -= len(self._deferred)
            self._deferred.clear()
            self._suspects.clear()
            self._turns.clear()
            self._is_outage = self._is_confirmed = False
            self._resting = 0
        self._pass_turns()

    def _pass_turns(self) -> None:
        while self._deferred and self._has_free_turn:
            task = self._deferred.popleft()
            self._turns.add(task)
            task.repeats_backoff = True  # a turn that began with the retry would make a dead letter too soon
            self.retry(task)

    def retry(self, task: Task[P]) -> None:
        if task in self._turns:  # it goes first, because the other ready tasks may wait for its kept handler
            self.backing_off -= 1
            self._ready.appendleft(task)
        elif task in self._suspects:
            self._deferred.append(task)
            self._pass_turns()
        else:
            self.backing_off -= 1
            self._ready.append(task)

    def finish(self, task: Task[P]) -> None:
        if task.key is not None:
            self._advance_queue(task, task.key)
        self._running -= 1
        self._count_held(task, -1)
        self._mark_finished(task)
        self._note_finish(task)

    def _advance_queue(self, task: Task[P], key: bytes) -> None:
        later = self._queues[key]
        later.popleft()
        if not later:
            del self._queues[key]
            return
        if task.failed:
            self._waiting.update(later)
        self._waiting.discard(later[0])
        self._ready.append(later[0])

    def _mark_finished(self, task: Task[P]) -> None:
        self._unfinished -= 1
        task.finished = True
        task.key = task.job = None  # the window must not keep the record in memory

    def take_processed(self) -> Iterator[P]:
        """Remove the tasks before the oldest unfinished one."""
        while self.window and self.window[0].finished:
            self._bytes -= self.window[0].size
            yield self.window.popleft().progress

    def list_crowded(self, ranges: int) -> list[Slice]:
        """Return the slices that have over half of their share of the backlog."""
        counts = Counter(task.slice for task in self._waiting)
        return [where for where, n in counts.items() if 2 * n * ranges > _BACKLOG_PER_HANDLER * self.limit]

    def plan(self, generation: int, owned: Collection[Slice], releasable: Collection[Slice], *, drain: bool) -> None:
        """Apply the latest assignment. It must not be called while an offer is in flight."""
        self.generation = generation
        for where in list(self._offered):
            if not overlaps_any(where, owned):
                self._drop_range(where)
            elif generation == self._offered_in or where not in releasable:
                # It may have been released and have returned. Only the group knows its position.
                drain = True
        self.draining = drain
        wanted = {KEYSPACE, *self._offered} if drain else set(releasable)
        if wanted != self._held.keys():
            self._hold(wanted)

    def _drop_range(self, where: Slice) -> None:
        """Commits may pass its parked tasks: the group ignores cursors of an earlier ownership."""
        self._offered.remove(where)
        self._gone[where] = self.generation
        for task in self.window:
            if not task.finished and overlaps(where, task.slice):
                self._mark_finished(task)

    def _hold(self, wanted: set[Slice]) -> None:
        """Park the tasks after the last started task of each slice, and no others.

        A commit has one offset for each range, so parking an earlier task would repeat later ones.
        """
        self._held = dict.fromkeys(wanted, 0)
        unstarted = list(wanted)
        for task in reversed(self.window):
            if task.started:
                unstarted = [where for where in unstarted if not overlaps(where, task.slice)]
            task.parked = overlaps_any(task.slice, unstarted)
        # Rebuild the queues, in which a started task is always first.
        self._queues.clear()
        self._waiting.clear()
        self._ready = deque(task for task in self._ready if task.started)
        for task in sorted(self.window, key=lambda task: not task.started):
            if not task.finished and not task.parked:
                self._enqueue(task)
                self._count_held(task, 1)

    def _count_held(self, task: Task[P], change: int) -> None:
        for where in self._held:
            if overlaps(where, task.slice):
                self._held[where] += change

    def list_releasable(self) -> list[Slice]:
        """Return the held slices that have only parked tasks. Without tasks, a poll releases."""
        if self.draining or not self.window:
            return []
        return [where for where, tasks in self._held.items() if tasks == 0][:_MAX_OFFERS]

    def offer(self) -> list[Slice]:
        """Return the releasable slices, and record that the member sends their release."""
        slices = self.list_releasable()
        self._offered.update(slices)
        self._offered_in = self.generation
        return slices

import functools
import itertools
from collections.abc import Callable
from random import Random
from types import ModuleType

import pytest
from simulation import mutate, run_seeds

from malachi import _member
from malachi._member import Assignment, Config, Member, Page, Progress, Request, Shape
from malachi._scheduler import Task

TOTAL, ALIVE, SLICE = 30, 100, (0, 0)

Event = Callable[[], object] | None


class ModelGroup:
    """A group with one range, whose records are their offsets. Its oldest member owns the range."""

    def __init__(self) -> None:
        self.now = 0
        self.committed = 0
        self.processed: set[int] = set()
        self.flushed: set[int] = set()
        self.seen_at: dict[str, int] = {}
        self.ids = (f"m{n}" for n in itertools.count())

    def owner(self) -> str | None:
        self.seen_at = {member: at for member, at in self.seen_at.items() if self.now < at + ALIVE}
        return next(iter(self.seen_at), None)

    def heartbeat(self, member: str) -> bool:
        """Return False for MEMBER_GONE."""
        self.owner()
        if member in self.seen_at:
            self.seen_at[member] = self.now
        return member in self.seen_at

    def commit(self, request: Request) -> bool:
        alive = self.heartbeat(request.member)
        if self.owner() == request.member:
            self.committed = max([self.committed, int(request.commit.cursor or 0), *request.commit.offsets.values()])
            assert self.processed.issuperset(range(self.committed)), "an unprocessed record is committed"
            assert self.flushed.issuperset(range(self.committed)), "an unflushed record is committed"
        return alive

    def poll(self, request: Request) -> tuple[str, Page[int]] | None:
        if not (member := request.member):
            assert not request.cursor, "a join carries a cursor"
            member = next(self.ids)
            self.seen_at[member] = self.now
        elif not self.commit(request):
            return None
        if not request.member or self.owner() != member:
            return member, Page("0", [], [])
        start = max(self.committed, int(request.cursor or 0))
        records = list(range(start, end := min(start + 3, TOTAL)))
        return member, Page(str(end), records, [(SLICE, r + 1) for r in records])

    def leave(self, request: Request) -> None:
        if request.member:
            self.commit(request)
        self.seen_at.pop(request.member, None)


def start_task(state: Member[int]) -> Task[Progress]:
    state.detach(None, 0, None)
    task = state.tasks.start()
    assert task
    return task


class Process:
    """A consumer. Its loop and its heartbeats each wait for at most one event."""

    def __init__(self, module: ModuleType, group: ModelGroup, random: Random, *, concurrent: bool) -> None:
        self.module, self.group, self.random = module, group, random
        self.config = Config(ALIVE, 20, manual=random.randrange(4) == 0, can_flush=bool(random.randrange(2)))
        self.shape = Shape(random.randint(1, 4), random.choice([None, 10]))
        self.concurrent = concurrent
        if concurrent:
            self.config, self.shape = Config(ALIVE, 20), Shape(1, handlers=4)
        self.events: dict[str, Event] = {}
        self.restart()

    def restart(self) -> None:
        self.state: Member[int] = self.module.Member(self.config)
        self.output: list[int] = []  # buffered
        self.running: dict[int, Task[Progress]] = {}
        self.stopping = False

    def advance(self, *, faulty: bool) -> None:
        part = self.random.choice(["loop", "loop", "background"])
        if self.running and self.random.randrange(4) == 0:
            record = self.random.choice(list(self.running))
            self.group.processed.add(record)
            self.group.flushed.add(record)
            self.state.finish_task(self.running.pop(record))
        if event := self.events.pop(part, None):
            event()
        elif part == "loop":
            self.events[part] = self.start_step(faulty=faulty)
        elif self.state.needs_heartbeat(self.group.now, polling=False):
            self.events[part] = self.respond(self.group.heartbeat(self.state.id))

    def respond(self, alive: bool, then: Callable[[], object] = lambda: None) -> Event:
        state, sent_at = self.state, self.group.now
        assignment = Assignment(commit_wanted=self.random.randrange(10) == 0)

        def receive() -> None:
            state.lost |= not alive
            if alive:
                state.renew(sent_at, ALIVE, assignment)
                then()

        return receive

    def start_step(self, *, faulty: bool) -> Event:
        state, group = self.state, self.group
        fails = faulty and self.random.randrange(7) == 0
        match state.next(group.now, self.shape, stopping=self.stopping).name:
            case "HEARTBEAT":
                return self.respond(group.heartbeat(state.id))
            case "POLL":
                request = state.start_poll()
                reply = group.poll(request)
                event = self.respond(
                    bool(reply), lambda: state.accept_page(request, *reply, group.now) if reply else None
                )
                return None if fails else event  # the response is lost
            case "COMMIT":
                request = state.build_request()
                return self.respond(group.commit(request), lambda: state.end_commit(request, group.now))
            case "DELIVER":
                return self.deliver(state.deliver(self.shape), faulty=faulty)
            case "FLUSH":
                assert state.holds_lease(group.now), "output is flushed without a lease"
                self.flush(fails=faulty and self.random.randrange(3) == 0 and self.config.can_flush)
            case "REWIND" | "ABANDON":
                state.rewind()
            case "REJOIN":
                self.restart()
            case "STOP":
                self.leave()
        return None

    def flush(self, *, fails: bool) -> None:
        output, self.output = self.output, []
        if fails:
            self.state.rewind()
        else:
            self.group.flushed.update(output)
            self.state.mark_flushed()

    def leave(self) -> None:
        if self.state.needs_flush and not self.config.manual:
            self.flush(fails=False)
        self.group.leave(self.state.build_request())
        self.restart()

    def deliver(self, records: list[int], *, faulty: bool) -> Event:
        state, group = self.state, self.group
        assert group.owner() == state.id, "a record is delivered without ownership"
        assert group.processed.union(self.running).issuperset(range(records[0])), "a record is skipped"
        if self.concurrent:
            self.running[records[0]] = start_task(state)
            return None
        if faulty and self.random.randrange(7) == 0:  # the application throws, and leaves or starts another loop
            self.random.choice([self.leave, state.resume])()
            return None

        def finish() -> None:
            group.processed.update(records)
            self.output += records
            if not self.config.can_flush and not self.config.manual:
                group.flushed.update(records)
            if self.shape.records == 1 and not self.stopping and (following := state.advance(group.now)):
                self.events["loop"] = self.deliver(following, faulty=faulty)
                return
            state.finish()
            if self.config.manual and (self.random.randrange(3) == 0 or records[-1] == TOTAL - 1):
                self.flush(fails=False)

        return finish


def run(module: ModuleType, random: Random, *, concurrent: bool = False) -> None:
    group = ModelGroup()
    processes = [Process(module, group, random, concurrent=concurrent) for _ in range(2)]
    for turn in itertools.takewhile(lambda _: group.committed < TOTAL, itertools.count()):
        assert turn < 5000, "the group makes no progress"
        faulty = turn < 200
        process = random.choice(processes)
        group.now += random.randrange(2 * ALIVE) if faulty and random.randrange(12) == 0 else 1
        process.stopping |= faulty and random.randrange(100) == 0
        process.advance(faulty=faulty)


def test_simulation() -> None:
    run_seeds(run, _member)


MUTATIONS = {
    "a page is committed when it arrives": (
        "self._unflushed |= page.has_gaps",
        "self._flushed = Mark(page.cursor)",
        "unprocessed",
    ),
    "a page is committed one record early": ("page.done >= len", "page.done + 1 >= len", "unprocessed|skipped"),
    "a delivery counts as processed": (
        "self._pending = len(records)",
        "self._pending = len(records); self.finish()",
        "unprocessed|unflushed|skipped",
    ),
    "a place is one record ahead": ("page.done + count]", "page.done + count + 1]", "unprocessed|unflushed"),
    "the lease is ignored": ("now < self._owned_until", "True", "without ownership"),
    "the shortcut ignores the lease": (
        " or now >= self._commit_at or not self.holds_lease(now):",
        ":",
        "without ownership",
    ),
    "the shortcut is one record ahead": ("= end, page.cursor", "= end + 1, page.cursor", "unprocessed|unflushed"),
    "a join carries a cursor": ('self._fetched = ""  #', 'self._fetched = "1"  #', "join carries"),
    "an eviction is ignored": ("if self.lost:", "if False:", "no progress"),
    "a request carries the processed position": (
        "self._fetched, self._flushed,",
        "self._fetched, self._processed,",
        "unflushed",
    ),
    "a poll commits buffered output": ("manual and not self._config.can_flush:", "manual:", "unflushed"),
    "a poll commits in manual mode": ("and not self._config.manual and not self", "and not self", "unflushed"),
    "a failed flush keeps its position": ('self._fetched = ""\n', "pass\n", "unflushed|skipped"),
    "a gathered record counts as processed": (
        "self._advance(batch.end,",
        "self._advance(self._flushed,",
        "unprocessed|unflushed",
    ),
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_negative_control(name: str) -> None:
    rule, broken, violation = MUTATIONS[name]
    with pytest.raises(AssertionError, match=violation):
        run_seeds(run, mutate(_member, rule, broken))


def test_simulation_of_tasks() -> None:
    run_seeds(functools.partial(run, concurrent=True), _member)


def test_negative_control_of_tasks() -> None:
    rule, broken = "if self.tasks.window:", "if False:"
    with pytest.raises(AssertionError, match="unprocessed"):
        run_seeds(functools.partial(run, concurrent=True), mutate(_member, rule, broken))


def member_with_page(records: int, assignment: Assignment) -> Member[int]:
    state: Member[int] = Member(Config(session=30, commit_every=1))
    state.renew(0, ALIVE, assignment)
    page = Page("end", list(range(records)), [(SLICE, r + 1) for r in range(records)])
    state.accept_page(state.start_poll(), "m", Page("start", [], []), 0)
    state.accept_page(state.start_poll(), "m", page, 0)
    return state


@pytest.mark.parametrize("shape", [Shape(1), Shape(1, wait=60)])
def test_a_rebalance_waits_for_one_record(shape: Shape) -> None:
    state = member_with_page(10, Assignment())
    assert state.next(0, shape, stopping=False).name == "DELIVER"
    state.deliver(shape)
    state.renew(0, ALIVE, Assignment(version=1, generation=1, revoked=True))
    assert state.advance(0) is None
    state.finish()
    steps = []
    for perform in state.mark_flushed, lambda: state.end_commit(state.build_request(), 0), state.rewind, state.resume:
        steps.append(state.next(0, shape, stopping=False).name)
        perform()
    assert steps == ["FLUSH", "COMMIT", "REWIND", "POLL"]
    assert state.start_poll().commit.offsets == {SLICE: 1}


def test_a_release_ends_before_the_first_parked_record() -> None:
    state, shape = member_with_page(0, Assignment()), Shape(1, handlers=3)
    stays, moves = (0, 1), (1, 1)
    for cursor, places in ("a", [(stays, 1)]), ("b", [(moves, 1), (moves, 2), (moves, 3)]):
        state.next(0, shape, stopping=False)
        state.accept_page(state.start_poll(), "m", Page(cursor, [0] * len(places), places), 0)
        task = start_task(state)
    state.renew(0, ALIVE, Assignment(1, 7, True, True, frozenset([stays, moves]), frozenset([moves])))
    assert state.next(0, shape, stopping=False).name == "DELIVER"
    state.detach(None, 0, None)
    state.finish_task(task)
    assert state.next(0, shape, stopping=False).name == "RELEASE"
    request = state.build_release()
    assert (request.commit, request.generation) == (_member.Mark("end"), 7)
    assert request.releases == {moves: _member.Mark("a", {moves: 1}, "b")}


def test_a_member_that_has_waited_for_its_tasks_at_the_end_polls_again() -> None:
    state, shape = _member.Member[int](_member.Config(session=9, commit_every=9)), Shape(1, handlers=2)
    state.renew(0, 9, _member.Assignment())
    state.accept_page(state.start_poll(), "m", _member.Page("0", [], []), 0)
    state.accept_page(state.start_poll(), "m", _member.Page("1", [0], [((0, 0), 1)]), 0)
    state.deliver(shape)
    task = start_task(state)
    state.accept_page(state.start_poll(), "m", _member.Page("1", [], [], last=True), 0)
    assert state.next(0, shape, stopping=False) is _member.Step.AWAIT_TASKS
    state.finish_task(task)
    state.mark_flushed()
    state.end_commit(state.build_request(), 0)
    assert state.next(0, shape, stopping=False) is _member.Step.POLL


def test_the_ranges_of_a_page_take_turns() -> None:
    state, shape = member_with_page(0, Assignment()), Shape(1, handlers=3)
    state.next(0, shape, stopping=False)
    page = Page("a", [0, 1, 2], [((0, 1), 1), ((0, 1), 2), ((1, 1), 3)])
    state.accept_page(state.start_poll(), "m", page, 0)
    for record in (0, 2, 1):
        assert state.deliver(shape) == [record]
        start_task(state)

import itertools
from collections.abc import Callable
from random import Random
from types import ModuleType

import pytest
from simulation import mutate, run_seeds

from malachi import _member
from malachi._member import Lease

TOTAL, ALIVE = 30, 100

Event = Callable[[], object] | None


class ModelGroup:
    """A group with one range, whose records are their offsets. Its oldest member owns the range."""

    def __init__(self) -> None:
        self.now = 0
        self.committed = 0
        self.processed: set[int] = set()
        self.seen_at: dict[str, int] = {}
        self.ids = (f"m{n}" for n in itertools.count())

    def owner(self) -> str | None:
        self.seen_at = {member: at for member, at in self.seen_at.items() if self.now < at + ALIVE}
        return next(iter(self.seen_at), None)

    def heartbeat(self, member: str) -> Lease | None:
        """Return None for MEMBER_GONE."""
        self.owner()
        if member not in self.seen_at:
            return None
        self.seen_at[member] = self.now
        return Lease(member, self.now, ALIVE)

    def poll(self, member: str, cursor: str) -> tuple[Lease, list[int], str] | None:
        if not member:
            assert not cursor, "a join carries a cursor"
            member = next(self.ids)
            self.seen_at[member] = self.now
            return Lease(member, self.now, ALIVE), [], ""
        if not (lease := self.heartbeat(member)):
            return None
        if self.owner() != member:
            return lease, [], ""
        self.committed = max(self.committed, int(cursor or 0))
        assert self.processed.issuperset(range(self.committed)), "an unprocessed record is committed"
        end = min(self.committed + 3, TOTAL)
        return lease, list(range(self.committed, end)), str(end)

    def leave(self, member: str, cursor: str) -> None:
        if member:
            self.poll(member, cursor)
        self.seen_at.pop(member, None)


class Process:
    """A consumer. Its loop and its heartbeats each wait for at most one event."""

    def __init__(self, module: ModuleType, group: ModelGroup, random: Random) -> None:
        self.module, self.group, self.random = module, group, random
        self.state: _member.Member[int] = module.Member()
        self.events: dict[str, Event] = {}

    def advance(self, *, faulty: bool) -> None:
        part = self.random.choice(["loop", "loop", "background"])
        if event := self.events.pop(part, None):
            event()
        elif part == "loop":
            self.events[part] = self.start_step(faulty=faulty)
        elif self.state.needs_heartbeat(self.group.now):
            self.events[part] = self.heartbeat(self.state.id)

    def heartbeat(self, member: str) -> Event:
        state, lease = self.state, self.group.heartbeat(member)
        return lambda: state.renew(lease) if lease else state.lose(member)

    def start_step(self, *, faulty: bool) -> Event:
        state, group = self.state, self.group
        step = state.next(group.now, self.random.randint(1, 3))
        if isinstance(step, self.module.Heartbeat):
            return self.heartbeat(step.member)
        if isinstance(step, self.module.Poll):
            member, page = step.member, group.poll(step.member, step.cursor)
            if faulty and self.random.randrange(8) == 0:  # the response is lost
                return None
            return lambda: state.accept_page(member, *page) if page else state.lose(member)
        if not isinstance(step, self.module.Deliver):
            group.leave(state.id, state.processed)
            self.state = self.module.Member()
            return None
        return self.deliver(step.records, throws=faulty and self.random.randrange(6) == 0)

    def deliver(self, records: list[int], *, throws: bool) -> Event:
        state, group = self.state, self.group
        assert group.owner() == state.id, "a record is delivered without ownership"
        assert group.processed.issuperset(range(min(records, default=0))), "a record is skipped"
        if throws:  # the application leaves, or starts another loop
            if self.random.randrange(2):
                group.leave(state.id, state.processed)
                state.lose(state.id)
            return None

        def finish() -> None:
            group.processed.update(records)
            state.finish(len(records))

        return finish


def run(module: ModuleType, random: Random) -> None:
    group = ModelGroup()
    processes = [Process(module, group, random) for _ in range(2)]
    for turn in itertools.takewhile(lambda _: group.committed < TOTAL, itertools.count()):
        assert turn < 5000, "the group makes no progress"
        faulty = turn < 400
        process = random.choice(processes)
        group.now += random.randrange(2 * ALIVE) if faulty and random.randrange(12) == 0 else 1
        if faulty and random.randrange(100) == 0:
            process.state.stop()
        process.advance(faulty=faulty)


def test_simulation() -> None:
    run_seeds(run, _member)


MUTATIONS = {
    "a page is committed when it arrives": ("self.finish(0)", "self.finish(0); self.processed = cursor", "unprocessed"),
    "a page is committed one record early": ("page.done >= len", "page.done + 1 >= len", "unprocessed"),
    "a delivery counts as processed": ("return Deliver(", "page.done += 1; return Deliver(", "unprocessed|skipped"),
    "the lease is ignored": ("now >= self._owned_until", "False", "without ownership"),
    "the cursor survives an eviction": ("self.id = self.processed =", "self.id =", "join carries"),
    "an eviction is ignored": ("if not member or", "if True or", "no progress"),
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_negative_control(name: str) -> None:
    rule, broken, violation = MUTATIONS[name]
    with pytest.raises(AssertionError, match=violation):
        run_seeds(run, mutate(_member, rule, broken))

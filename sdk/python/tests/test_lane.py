import functools
import itertools
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from types import ModuleType

import pytest
from simulation import mutate, run_seeds

from malachi import _lane

RANGES, ITEMS = 3, 40


@dataclass(frozen=True, eq=False)
class Fault:
    temporary: bool = True
    outcome_unknown: bool = False
    retry_delay: float = 0


REFUSED, UNKNOWN, PERMANENT = Fault(), Fault(outcome_unknown=True), Fault(temporary=False)
CONFLICT, SUPERSEDED, INVALID = Fault(temporary=False), Fault(temporary=False), Fault(temporary=False)
INVALID_BUT_STORED = Fault(temporary=False, outcome_unknown=True)

Call = Callable[[], list[Fault | None]]


class ModelBroker:
    """Each range remembers the producer's latest sequence, as a broker's does."""

    def __init__(self, random: Random) -> None:
        self.log: list[int] = []
        self.latest = [0] * RANGES
        self.contents: list[dict[int, list[int]]] = [{} for _ in range(RANGES)]  # by sequence
        self.stored = 0
        self.calm_until = random.choice([0, 2, 5])  # a sequence; successes let the lane send ahead
        self.random = random

    def transmit(self, step: _lane.Send[int], delayed: deque[Call]) -> Call:
        """A request arrives at once, when its response is due, after its timeout, or never."""
        deliver, network = functools.partial(self.produce, step), self.random.randrange(8)
        faults: list[Fault | None] = [REFUSED if network == 0 else UNKNOWN] * len(step.items)
        if step.sequence <= self.calm_until:
            network = 4
        if network == 1:  # the response is lost
            deliver()
        elif network == 2:
            delayed.append(deliver)
        elif network > 3:
            faults = deliver()
        return deliver if network == 3 else lambda: faults

    def produce(self, step: _lane.Send[int]) -> list[Fault | None]:
        """Return the fault of each item."""
        items, sequence = step.items, step.sequence
        misrouted = step.after is not None and step.broker and self.random.randrange(10) == 0
        if misrouted or (step.after or 0) > self.stored:
            return [CONFLICT] * len(items)
        if step.sequence > self.calm_until and self.random.randrange(10) == 0:  # validation can change
            is_found = any(self.contents[item % RANGES].get(sequence) for item in items)
            return [INVALID_BUT_STORED if is_found else INVALID] * len(items)
        by_range = [self.append(r, sequence, [item for item in items if item % RANGES == r]) for r in range(RANGES)]
        faults = [by_range[item % RANGES] for item in items]
        if not any(faults):
            self.stored = max(self.stored, sequence)
        return faults

    def append(self, r: int, sequence: int, items: list[int]) -> Fault | None:
        fault = self.random.choice([REFUSED, REFUSED, UNKNOWN, PERMANENT, *[None] * 8])
        if sequence <= self.calm_until:
            fault = None
        if fault and (fault != UNKNOWN or self.random.randrange(2)):
            return fault
        if sequence < self.latest[r]:
            return SUPERSEDED
        if sequence != self.latest[r]:
            self.log += items
            self.contents[r][sequence] = items
        self.latest[r] = sequence
        return fault


def run(module: ModuleType, random: Random) -> None:
    lane = module.Lane(max_bytes=10, max_records=4, timeout=400, backoff=lambda _: 10)
    broker = ModelBroker(random)
    outcomes: list[_lane.Outcome[int, Fault]] = []
    delayed: deque[Call] = deque()  # requests that arrive after their timeout
    ahead: dict[int, Call] = {}
    sent: dict[int, list[int]] = {}
    added_at: dict[int, int] = {}
    pipelines = random.randrange(3) > 0
    unsent, now = deque(range(ITEMS)), 0

    def add_some() -> None:
        for _ in range(min(random.randrange(3), len(unsent))):
            added_at[unsent[0]] = now
            lane.add(unsent.popleft(), random.randint(1, 4), now)

    def check_timeout(items: list[int]) -> None:
        assert all(now >= added_at[item] + 400 for item in items), "an item expires early"

    for _ in range(random.choice([0, 20])):
        add_some()
    while len(outcomes) < ITEMS:
        assert now < 100_000, "an item never gets an outcome"
        now += random.randrange(20) if random.randrange(20 if ahead else 1000) else 400
        add_some()
        if delayed and random.randrange(4) == 0:
            delayed.popleft()()
        if random.randrange(20 if ahead else 200) == 0:
            outcomes += lane.abort(PERMANENT)
        step = lane.next(now, pipelines=pipelines)
        if isinstance(step, module.Expire):
            check_timeout(step.items)
            outcomes += [_lane.Outcome(item, PERMANENT) for item in step.items]
        if not isinstance(step, module.Send):
            continue
        assert sent.setdefault(step.sequence, step.items) == step.items, "a sequence has two contents"
        respond = ahead[step.sequence] if step.after else broker.transmit(step, delayed)
        ahead.pop(step.sequence, None)
        while later := lane.send_ahead(now):
            ahead[later.sequence] = broker.transmit(later, delayed)
        faults = respond()
        invalid = frozenset([0] if INVALID in faults or INVALID_BUT_STORED in faults else [])
        evidence = _lane.Evidence(CONFLICT in faults, SUPERSEDED in faults, broker=1, invalid=invalid)
        final = lane.finish(faults, now, evidence)
        if INVALID in faults and now < added_at[step.items[-1]] + 400:
            assert len(final) == 1, "a valid item fails with an invalid one"
        if invalid and not set(step.items) & set(broker.log):  # the sequence is still unused
            sent.pop(step.sequence, None)
        assert not any(o.fault in (CONFLICT, SUPERSEDED) for o in final), "an item fails because of another batch"
        check_timeout([o.item for o in final if o.fault and o.fault.temporary])
        outcomes += final
    for request in delayed:
        request()
    check(outcomes, broker.log)


def check(outcomes: list[_lane.Outcome[int, Fault]], log: list[int]) -> None:
    assert sorted(outcome.item for outcome in outcomes) == list(range(ITEMS)), "an item has two outcomes"
    assert len(set(log)) == len(log), "an item is stored twice"
    for outcome in outcomes:
        if not outcome.fault:
            assert outcome.item in log, "an acknowledged item is missing"
        elif not outcome.unknown:
            assert outcome.item not in log, "a failed item is stored"
    for r in range(RANGES):
        stored = [item for item in log if item % RANGES == r]
        assert stored == sorted(stored), "items are out of order"


def test_simulation() -> None:
    run_seeds(run, _lane)


MUTATIONS = {
    "a deadline counts from the first item": ("= now + self._timeout", "= batch.opened_at + self._timeout", "early"),
    "the last backoff is skipped": ("or now >= batch.deadline", "or batch.resend_at >= batch.deadline", "early"),
    "a sent batch grows": ("batch.attempts > 0", "False", "two contents"),
    "a sequence is reused": ("self._sequence += 1", "self._sequence = 1", "two contents"),
    "a resend gets a new sequence": ("Send(batch.sequence,", "Send(int(now) + 1,", "stored twice|two contents"),
    "a resend drops an item": (
        "return []  # the",
        "return [batch.entries.pop()]  # the",
        "two contents|is stored|early",
    ),
    "an unknown outcome is forgotten": ("entry.unknown or fault", "fault", "failed item is stored"),
    "a partial success is forgotten": ("entry.stored or fault is None", "fault is None", "failed item is stored"),
    "a sent batch expires as unsent": ("batch.attempts == 0 and ", "", "failed item is stored"),
    "a batch ahead names no predecessor": ("opened_at, later.after", "opened_at, 0", "acknowledged item is missing"),
    "a batch ahead expires as unsent": ("not batch.after and ", "", "failed item is stored"),
    "a batch ahead is aborted as unsent": ("  entry.unknown = True", "  pass", "failed item is stored"),
    "a stored batch loses an item": (" or any(map(may_be_stored, self.entries))", "", "two contents"),
    "a lost response fails the valid items": ("return entry.stored or", "return entry.unknown or", "valid item fails"),
    "a refusal is final": ("evidence.conflict and", "False and", "because of another batch"),
    "a superseded batch fails": ("batch.followed and", "False and", "because of another batch"),
    "a batch overtakes another": ("self._batches[-1]", "min(self._batches, key=lambda b: b.attempts)", "out of order"),
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_negative_control(name: str) -> None:
    rule, broken, violation = MUTATIONS[name]
    with pytest.raises(AssertionError, match=violation):
        run_seeds(run, mutate(_lane, rule, broken))


def test_a_trickle_of_items_does_not_extend_a_deadline_for_long() -> None:
    lane: _lane.Lane[int, Fault] = _lane.Lane(max_bytes=99, max_records=99, timeout=160, backoff=lambda _: 1)
    for now in 0, 10, 11:
        lane.add(now, 1, now)
    assert lane.next(170) == _lane.Expire([0, 10])


def test_a_load_balancer_rarely_gets_a_batch_ahead() -> None:
    lane: _lane.Lane[int, Fault] = _lane.Lane(max_bytes=1, max_records=1, timeout=1, backoff=lambda _: 1)
    for item in range(1000):
        lane.add(item, 1, 0)
    refusals = 0
    while isinstance(step := lane.next(0, pipelines=True), _lane.Send):
        lane.send_ahead(0)
        refusals += bool(step.after)
        lane.finish([CONFLICT if step.after else None], 0, _lane.Evidence(conflict=bool(step.after)))
    assert refusals == 4


@pytest.mark.parametrize("period", range(2, 9))
def test_a_batch_whose_predecessor_went_elsewhere_is_not_awaited(period: int) -> None:
    lane: _lane.Lane[int, Fault] = _lane.Lane(max_bytes=1, max_records=1, timeout=1, backoff=lambda _: 1)
    for item in range(200):
        lane.add(item, 1, 0)
    balancer = itertools.cycle([1] * (period - 1) + [2])
    taken_by, stalls = dict[int, int](), dict[int, bool]()

    def route(step: _lane.Send[int]) -> None:
        broker = next(balancer)
        refused = step.after is not None and step.broker not in (0, broker)
        taken_by[step.sequence] = 0 if refused else broker
        stalls[step.sequence] = bool(step.after and not refused and taken_by[step.after] != broker)

    while isinstance(step := lane.next(0, pipelines=True), _lane.Send):
        if not step.after:
            route(step)
        while later := lane.send_ahead(0):
            route(later)
        assert not stalls[step.sequence]
        evidence = _lane.Evidence(conflict=not taken_by[step.sequence], broker=taken_by[step.sequence])
        lane.finish([CONFLICT if evidence.conflict else None], 0, evidence)

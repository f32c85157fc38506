from collections import deque
from dataclasses import dataclass
from random import Random
from types import ModuleType

import pytest
from simulation import mutate, run_seeds

from malachi import _lane

RANGES, ITEMS = 3, 40


@dataclass(frozen=True)
class Fault:
    temporary: bool = True
    outcome_unknown: bool = False
    retry_delay: float = 0


REFUSED, UNKNOWN, PERMANENT = Fault(), Fault(outcome_unknown=True), Fault(temporary=False)


class ModelBroker:
    """Each range remembers the producer's latest sequence, as a broker's does."""

    def __init__(self, random: Random) -> None:
        self.log: list[int] = []
        self.latest = [0] * RANGES
        self.random = random

    def produce(self, sequence: int | None, items: list[int]) -> list[Fault | None]:
        """Return the fault of each item. Without a sequence, nothing is deduplicated."""
        faults = [self.append(r, sequence, [item for item in items if item % RANGES == r]) for r in range(RANGES)]
        return [faults[item % RANGES] for item in items]

    def append(self, r: int, sequence: int | None, items: list[int]) -> Fault | None:
        fault = self.random.choice([REFUSED, REFUSED, UNKNOWN, PERMANENT, *[None] * 8])
        if fault and (fault != UNKNOWN or self.random.randrange(2)):
            return fault
        if sequence and sequence < self.latest[r]:
            return PERMANENT
        if sequence != self.latest[r]:
            self.log += items
        self.latest[r] = sequence or self.latest[r]
        return fault


def run(module: ModuleType, random: Random) -> None:
    lane = module.Lane(max_bytes=10, max_records=4, timeout=400, backoff=lambda _: 10)
    broker = ModelBroker(random)
    outcomes: list[_lane.Outcome[int, Fault]] = []
    delayed: deque[tuple[int, list[int]]] = deque()  # requests that arrive after their timeout
    sent: dict[int, list[int]] = {}
    added_at: dict[int, int] = {}
    upgrade_at = random.choice([0, 300, 1e9])
    unsent, now = deque(range(ITEMS)), 0

    def add_some() -> None:
        for _ in range(min(random.randrange(3), len(unsent))):
            added_at[unsent[0]] = now
            lane.add(unsent.popleft(), random.randint(1, 4), now)

    def check_timeout(items: list[int]) -> None:
        assert all(now >= added_at[item] + 400 for item in items), "an item expires early"

    while len(outcomes) < ITEMS:
        assert now < 100_000, "an item never gets an outcome"
        now += random.randrange(20)
        add_some()
        if delayed and random.randrange(4) == 0:
            broker.produce(*delayed.popleft())
        if random.randrange(200) == 0:
            outcomes += lane.abort(PERMANENT)
        step = lane.next(now)
        if isinstance(step, module.Expire):
            check_timeout(step.items)
            outcomes += [_lane.Outcome(item, PERMANENT) for item in step.items]
        if not isinstance(step, module.Send):
            continue
        sequence = step.sequence if now >= upgrade_at else None
        if sequence:
            assert sent.setdefault(sequence, step.items) == step.items, "a sequence has two contents"
        network = random.randrange(8)
        faults: list[Fault | None] = [REFUSED if network == 0 else UNKNOWN] * len(step.items)
        if network == 1:  # the response is lost
            broker.produce(sequence, step.items)
        elif network == 2 and sequence:
            delayed.append((sequence, step.items))
        elif network > 2:
            faults = broker.produce(sequence, step.items)
        final = lane.finish(faults, now, idempotent=bool(sequence))
        check_timeout([o.item for o in final if o.fault and o.fault.temporary and (sequence or not o.unknown)])
        outcomes += final
    for request in delayed:
        broker.produce(*request)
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
    "a resend drops the stored items": ("if idempotent:", "if False:", "two contents"),
    "an unknown outcome is resent to an old cluster": ("(idempotent or not entry.unknown)", "True", "stored twice"),
    "an unknown outcome is forgotten": ("entry.unknown or fault", "fault", "failed item is stored"),
    "a partial success is forgotten": ("entry.stored or fault is None", "fault is None", "failed item is stored"),
    "a sent batch expires as unsent": ("batch.attempts == 0 and ", "", "failed item is stored"),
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

"""Runs the cases that all SDKs share. Their file describes the steps."""

from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from simulation import mutate

from malachi import _scheduler, _search

CASES = Path(__file__).parents[2] / "testdata" / "members.txt"
SLICES = {"L": (0, 1), "R": (1, 1), "X": (0, 2)}


def parse_slices(word: str) -> list[_scheduler.Slice]:
    return [SLICES[name] for name in word.strip("-")]


class Case:
    def __init__(self, scheduler: ModuleType, search: ModuleType, handlers: int) -> None:
        self.tasks: _scheduler.Scheduler[str] = scheduler.Scheduler(handlers)
        self.search: _search.CrashSearch = search.CrashSearch(1)
        self.named: dict[str, _scheduler.Task[str]] = {}

    def query(self, words: list[str]) -> list[Any]:
        tasks = self.tasks
        match words:
            case ["start"]:
                return [f"({t.progress})" if t.repeats_backoff else t.progress for t in iter(tasks.start, None)]
            case ["processed"]:
                return list(tasks.take_processed())
            case ["room" | "rewind" as op]:
                return [str(tasks.has_room if op == "room" else tasks.must_rewind).lower()]
            case ["crowded" | "offer" as op]:
                return ["LR"[prefix] for prefix, _ in (tasks.offer() if op == "offer" else tasks.list_crowded(2))]
            case ["interleave", *names]:
                return [names[i] for i in _scheduler.interleave([SLICES[name[0]] for name in names])]
            case ["search", ranges, rounds, appended, now]:
                slices = parse_slices(ranges * int(rounds))
                found = [self.search.next(s, int(appended), int(now), concurrent=tasks.limit > 1) for s in slices]
                return [[p.name for p in found if p].count(name) for name in ("ANNOUNCE", "CHECKPOINT")]
        self.change(words)
        return []

    def change(self, words: list[str]) -> None:
        tasks = self.tasks
        match words:
            case ["succeed", count]:
                for _ in range(int(count)):
                    tasks.add(task := _scheduler.Task("", SLICES["L"], None, 0), 1)
                    assert tasks.start() is task
                    tasks.finish(task)
            case ["fail-many", count, size, gap]:
                for _ in range(int(count)):
                    self.change(["succeed", gap])
                    tasks.add(task := _scheduler.Task("", SLICES["L"], None, int(size)), 1)
                    assert tasks.start() is task
                    tasks.back_off(task)
            case ["assign", generation, owned, releasable]:
                tasks.plan(int(generation), parse_slices(owned), parse_slices(releasable), drain=False)
            case ["drain"]:
                tasks.plan(0, [], [], drain=True)
            case ["suspect", generation, owned, suspects]:
                self.search.observe(int(generation), parse_slices(owned), dict.fromkeys(parse_slices(suspects), 100))
            case ["add" | "add-old" as op, *names]:
                for name in names:
                    self.named[name] = _scheduler.Task(name, SLICES[name[0]], name[1].strip("-").encode() or None, 0)
                    tasks.add(self.named[name], tasks.generation if op == "add" else 1)
            case [op, *names]:
                for name in names:
                    {"finish": tasks.finish, "back-off": tasks.back_off, "retry": tasks.retry}[op](self.named[name])


def run_cases(scheduler: ModuleType = _scheduler, search: ModuleType = _search) -> None:
    for number, line in enumerate(CASES.read_text().splitlines(), 1):
        step, _, want = line.partition(" -> ")
        if step.startswith("handlers"):
            case = Case(scheduler, search, int(step.split()[1]))
        elif step and not step.startswith("#"):
            assert " ".join(map(str, case.query(step.split()))) == want, f"line {number}"


def test_shared_cases() -> None:
    run_cases()


MUTATIONS = {
    "a commit passes an unfinished task": (" and self.window[0].finished", ""),
    "a key has no order": ("if first is task:", "if True:"),
    "a range is released with tasks": (" if tasks == 0", ""),
    "an offered range continues": (" or where not in releasable", ""),
    "an old page of a released range is handled": ("generation < since", "False"),
    "backoffs take any memory": (" and not too_large", ""),
    "an outage frees the handlers": ("self._is_outage = True", "pass"),
    "all suspects have a turn": ("return not self._turns or", "return True or"),
    "a turn begins with the retry": ("repeats_backoff = True", "repeats_backoff = False"),
    "an outage has no backlog": ("self._is_confirmed = True", "pass"),
    "seven bad records are an outage": ("_OUTAGE_LEAD = 8", "_OUTAGE_LEAD = 7"),
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_negative_control(name: str) -> None:
    with pytest.raises(AssertionError, match="line"):
        run_cases(mutate(_scheduler, *MUTATIONS[name]))


def test_negative_control_of_a_withdrawn_announcement() -> None:
    with pytest.raises(AssertionError, match="line"):
        run_cases(search=mutate(_search, "if self.announced else", "if False else"))

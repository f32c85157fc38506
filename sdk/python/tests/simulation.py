"""Runs a simulation with a state machine, or with a copy of it in which one rule is broken."""

import inspect
from collections.abc import Callable
from random import Random
from types import ModuleType
from typing import Any


def run_seeds(run: Callable[[Any, Random], None], module: ModuleType) -> None:
    for seed in range(500):
        try:
            run(module, Random(seed))
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise


def mutate(module: ModuleType, rule: str, broken: str) -> ModuleType:
    source = inspect.getsource(module)
    if source.count(rule) != 1:
        raise LookupError(f"{module.__name__} must contain this once: {rule}")
    mutant = ModuleType(module.__name__)
    mutant.__package__ = module.__package__
    exec(source.replace(rule, broken), mutant.__dict__)
    return mutant

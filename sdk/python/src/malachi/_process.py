"""What happens when the process forks or exits."""

import atexit
import os
import sys
import weakref
from collections.abc import Callable
from typing import Protocol


class _Resettable(Protocol):
    def _reset(self) -> None:
        """Create the state that belongs to one process: locks, sockets, buffers and workers."""


_pid = os.getpid()
_resettable: weakref.WeakSet[_Resettable] = weakref.WeakSet()
_exit_hooks: set[Callable[[], None]] = set()


def reset_after_fork(owner: _Resettable) -> None:
    """Call `_reset` now, and again in every child process."""
    owner._reset()
    _resettable.add(owner)


def check_fork() -> None:
    """Notice a fork. Servers that fork in C may not run Python's hooks, so calls check as well."""
    global _pid
    if _pid != os.getpid():
        _pid = os.getpid()
        _exit_hooks.clear()
        for owner in list(_resettable):
            owner._reset()


def call_at_exit(hook: Callable[[], None]) -> None:
    """Call a function when this process exits. It must tolerate a second call."""
    if hook in _exit_hooks:
        return
    _exit_hooks.add(hook)
    atexit.register(hook)
    if multiprocessing := sys.modules.get("multiprocessing.util"):  # its children skip atexit
        multiprocessing.Finalize(None, hook, exitpriority=0)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=check_fork)

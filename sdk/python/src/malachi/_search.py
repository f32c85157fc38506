"""Finds the record that ends the process. It does no I/O and reads no clock.

In a range whose owners have crashed repeatedly, a member announces the first records, so that the
group can count a crash against exactly one. After those, it commits at growing intervals. Each
further crash thus leaves the committed position much closer to the record.

The search of a range ends when it has passed the records that can have been in flight: at a record
that is newer than the crash, or after both a window of records and several commit intervals.
"""

import enum
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from ._scheduler import MAX_WINDOW, Slice, overlaps, overlaps_any

# The number of announced records, and the ratio of distance to commit interval.
_NARROWING = 32
# The least duration of a search, in commit intervals.
_SEARCHED_INTERVALS = 10


class Precaution(enum.Enum):
    """What must happen before a record is handled, so that a crash is traced to it."""

    CHECKPOINT = enum.auto()  # flush and commit
    ANNOUNCE = enum.auto()  # flush and commit with `build_request(attempt=True)`


@dataclass
class _Progress:
    began: float
    sharers: int  # the ranges that divide the announcements and the window between them
    seen: int = 0
    due: int = 0
    commits: int = 0  # of the search, when `due` was set


class CrashSearch:
    def __init__(self, commit_every: float) -> None:
        self.announced: Slice | None = None  # the range, if the latest precaution was ANNOUNCE
        self._duration = _SEARCHED_INTERVALS * commit_every
        self._generation = 0
        self._suspects: dict[Slice, float] = {}  # each with the latest append time of the record
        self._ranges: dict[Slice, _Progress] = {}
        self._commits = 0

    @property
    def is_active(self) -> bool:
        return bool(self._suspects or self.announced)

    def observe(self, generation: int, owned: Collection[Slice], suspects: Mapping[Slice, float]) -> None:
        """The group forgets a suspect with the first commit, so it is kept while it is owned."""
        if generation != self._generation:
            self._generation = generation
            self._suspects = {where: at for where, at in self._suspects.items() if overlaps_any(where, owned)}
            self._ranges = {where: at for where, at in self._ranges.items() if overlaps_any(where, owned)}
        self._suspects.update(suspects)

    def next(self, where: Slice, appended: float, now: float, *, concurrent: bool) -> Precaution | None:
        """Return the precaution for the next record. Call it once for each."""
        progress = self._find_progress(where, appended, now, concurrent)
        # Without a commit, a crash would be counted against the previous record.
        precaution = Precaution.CHECKPOINT if self.announced else None
        if progress and progress.seen * progress.sharers < _NARROWING:
            precaution = Precaution.ANNOUNCE
        elif progress and progress.seen >= progress.due and progress.commits == self._commits:
            precaution = Precaution.CHECKPOINT
        self.announced = where if precaution is Precaution.ANNOUNCE else None
        if precaution:
            self._commits += 1
        if progress:
            if progress.commits != self._commits:  # a commit covers all ranges
                progress.commits = self._commits
                progress.due = progress.seen + 1 + progress.seen // _NARROWING
            progress.seen += 1
        return precaution

    def _find_progress(self, where: Slice, appended: float, now: float, concurrent: bool) -> _Progress | None:
        """Return None if the record is not searched. Its range can descend from a suspect."""
        if any(appended <= crashed and overlaps(where, suspect) for suspect, crashed in self._suspects.items()):
            progress = self._ranges.setdefault(where, _Progress(now, len(self._suspects) if concurrent else 1))
            if progress.seen * progress.sharers < MAX_WINDOW or now - progress.began < self._duration:
                return progress
        self._suspects.pop(where, None)
        return None

"""The state machine of a consumer group member.

It decides what is delivered and committed. It does no I/O and reads no clock.

A poll commits the cursor that it carries, so the only cursor that ever leaves this machine is that
of a page whose records are all processed.
"""

import math
from dataclasses import dataclass
from typing import Generic, TypeVar

T = TypeVar("T")


@dataclass
class Poll:
    """Call Poll, and pass the response to `accept_page`. An empty `member` joins."""

    member: str
    cursor: str


@dataclass
class Heartbeat:
    """The lease has expired. Call Heartbeat, and pass the response to `renew`."""

    member: str


@dataclass
class Deliver(Generic[T]):
    """Hand the records to the application, and call `finish` only if it has processed them."""

    records: list[T]


@dataclass
class Lease:
    """The broker's promise that the member owns its ranges for a time after it sent a request."""

    member: str
    sent_at: float
    seconds: float


@dataclass
class _Page(Generic[T]):
    records: list[T]
    cursor: str
    done: int = 0


class Member(Generic[T]):
    def __init__(self) -> None:
        self.id = ""  # empty without a membership
        self.processed = ""  # the cursor after the last completely processed page: safe to commit
        self._page: _Page[T] | None = None
        self._owned_until = -math.inf
        self._renew_at = math.inf
        self.stopping = False

    def next(self, now: float, max_records: int) -> Poll | Heartbeat | Deliver[T] | None:
        """Return the next step, with at most `max_records` to deliver, or None after `stop`."""
        page = self._page
        if not page:
            return None if self.stopping else Poll(self.id, self.processed)
        # Another member may own the ranges by now, and be past these records.
        if now >= self._owned_until:
            return Heartbeat(self.id)
        return Deliver(page.records[page.done : page.done + max_records])

    def accept_page(self, polled_as: str, lease: Lease, records: list[T], cursor: str) -> None:
        if polled_as != self.id:  # the membership ended during the poll
            return
        self.id = lease.member
        self.renew(lease)
        self._page = _Page(records, cursor)
        self.finish(0)

    def finish(self, count: int) -> None:
        """Mark the next `count` records as processed."""
        page = self._page
        if not page:  # the membership ended during the delivery
            return
        page.done += count
        if page.done >= len(page.records):
            self.processed = page.cursor
            self._page = None

    def renew(self, lease: Lease) -> None:
        if lease.member == self.id and lease.sent_at + lease.seconds > self._owned_until:
            self._owned_until = lease.sent_at + lease.seconds
            self._renew_at = lease.sent_at + lease.seconds / 3

    def needs_heartbeat(self, now: float) -> bool:
        """Whether a background heartbeat is due."""
        return now >= self._renew_at

    def lose(self, member: str) -> bool:
        """End a membership and drop its page. Return False if it had already ended."""
        if not member or member != self.id:
            return False
        self.id = self.processed = ""
        self._page = None
        self._owned_until = -math.inf
        self._renew_at = math.inf
        return True

    def stop(self) -> None:
        """Make the member stop after the current page."""
        self.stopping = True

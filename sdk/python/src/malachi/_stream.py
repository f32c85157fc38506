"""TCP and TLS connections that wait through a runtime."""

import contextlib
import errno
import itertools
import os
import socket
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ._runtime import Expired, Runtime, Sockets, check_deadline
from ._wait import Cancel

_READ_BYTES = 256 << 10
# How long an attempt to connect may take before the next address is tried too.
_ATTEMPT_DELAY = 0.25
# Command-line programs often let SIGPIPE end the process.
_NO_SIGPIPE = getattr(socket, "MSG_NOSIGNAL", 0)


class StreamError(Exception):
    """The peer broke the protocol, or closed the connection."""


def is_network_error(error: BaseException) -> bool:
    """An OSError without a number was raised by Python code, such as a signal handler."""
    return isinstance(error, StreamError | ssl.SSLError) or (isinstance(error, OSError) and error.errno is not None)


@dataclass
class Limit:
    deadline: float
    cancel: Cancel | None


class Stream:
    """A TCP connection."""

    def __init__(self, runtime: Runtime, sock: socket.socket) -> None:
        self.runtime = runtime
        self.socket = sock

    async def write(self, data: bytes, limit: Limit) -> None:
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[self.socket.send(rest, _NO_SIGPIPE) :]
            except BlockingIOError:
                await self.runtime.wait_sockets([self.socket], limit.deadline, limit.cancel, write=True)

    async def read(self, limit: Limit) -> bytes:
        """Return some bytes, or none at the end."""
        while True:
            with contextlib.suppress(BlockingIOError):
                return self.socket.recv(_READ_BYTES)
            await self.runtime.wait_sockets([self.socket], limit.deadline, limit.cancel, write=False)

    def is_idle(self) -> bool:
        """Report whether the peer has neither closed the connection nor sent anything."""
        try:
            self.socket.recv(1, socket.MSG_PEEK)
        except OSError as error:
            if not is_network_error(error):
                raise
            return isinstance(error, BlockingIOError)
        return False

    def close(self) -> None:
        """Close the descriptor. It sends nothing, so a parent process can still use its copy."""
        self.socket.close()


class TLSStream(Stream):
    """TLS on another stream, which may itself be TLS to a proxy."""

    def __init__(self, inner: Stream, context: ssl.SSLContext, host: str) -> None:
        super().__init__(inner.runtime, inner.socket)
        self._inner = inner
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)

    async def handshake(self, limit: Limit) -> None:
        await self._perform(self._tls.do_handshake, limit)

    async def write(self, data: bytes, limit: Limit) -> None:
        await self._perform(lambda: self._tls.write(data), limit)
        await self._inner.write(self._outgoing.read(), limit)

    async def read(self, limit: Limit) -> bytes:
        return await self._perform(lambda: self._tls.read(_READ_BYTES), limit)

    async def _perform[T](self, operation: Callable[[], T], limit: Limit) -> T:
        while True:
            with contextlib.suppress(ssl.SSLWantReadError):
                return operation()
            check_deadline(limit.deadline, limit.cancel)
            await self._inner.write(self._outgoing.read(), limit)
            if data := await self._inner.read(limit):
                self._incoming.write(data)
            else:
                self._incoming.write_eof()


async def connect(runtime: Runtime, host: str, port: int, limit: Limit) -> Stream:
    """Connect to the first address of a host that responds, as RFC 8305 describes.

    An attempt starts when the previous one has failed or is slow. A slow one continues meanwhile.
    """
    addresses = _alternate_families(await look_up(runtime, host, port, limit))
    pending: Sockets = []
    try:
        while True:
            try:
                if addresses:
                    pending.append(_start_connecting(addresses.pop(0)))
                deadline = min(limit.deadline, time.monotonic() + _ATTEMPT_DELAY) if addresses else limit.deadline
                sock = await runtime.wait_sockets(pending, deadline, limit.cancel, write=True)
                status = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                pending.remove(sock)
                if not status:
                    return Stream(runtime, sock)
                sock.close()
                raise OSError(status, os.strerror(status))
            except Expired:
                check_deadline(limit.deadline, limit.cancel)
            except OSError as error:
                if not is_network_error(error) or not (addresses or pending):
                    raise
    finally:
        for sock in pending:
            sock.close()


def _alternate_families(addresses: list[Any]) -> list[Any]:
    """If one family is unreachable, all of its addresses are."""
    first = [address for address in addresses if address[0] == addresses[0][0]]
    others = [address for address in addresses if address[0] != addresses[0][0]]
    return [address for pair in itertools.zip_longest(first, others) for address in pair if address]


async def look_up(runtime: Runtime, host: str, port: int, limit: Limit) -> list[Any]:
    def resolve(flags: int = 0) -> list[Any]:
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)

    with contextlib.suppress(socket.gaierror):
        return resolve(socket.AI_NUMERICHOST)
    return (await runtime.offload(resolve, "malachi-dns", limit.deadline, limit.cancel)).result()


def _start_connecting(address: tuple[Any, ...]) -> socket.socket:
    sock = socket.socket(*address[:3])
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        status = sock.connect_ex(address[4])
        if status not in (0, errno.EINPROGRESS, errno.EWOULDBLOCK, errno.EINTR):
            raise OSError(status, os.strerror(status))
    except BaseException:
        sock.close()
        raise
    return sock

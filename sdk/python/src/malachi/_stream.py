"""TCP and TLS connections that wait through a runtime."""

import contextlib
import errno
import os
import socket
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

from ._runtime import Expired, Runtime, check_deadline
from ._wait import Cancel

T = TypeVar("T")

_READ_BYTES = 256 << 10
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
                await self.runtime.wait_socket(self.socket, limit.deadline, limit.cancel, write=True)

    async def read(self, limit: Limit) -> bytes:
        """Return some bytes, or none at the end."""
        while True:
            with contextlib.suppress(BlockingIOError):
                return self.socket.recv(_READ_BYTES)
            await self.runtime.wait_socket(self.socket, limit.deadline, limit.cancel, write=False)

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

    async def _perform(self, operation: Callable[[], T], limit: Limit) -> T:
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
    """Try the addresses of a host in turn, each with its share of the remaining time."""
    *others, last = await look_up(runtime, host, port, limit)
    for index, address in enumerate(others):
        share = (limit.deadline - time.monotonic()) / (len(others) + 1 - index)
        try:
            return await _connect_to(runtime, address, Limit(time.monotonic() + share, limit.cancel))
        except (OSError, Expired) as error:
            if isinstance(error, OSError) and not is_network_error(error):
                raise
    return await _connect_to(runtime, last, limit)


async def look_up(runtime: Runtime, host: str, port: int, limit: Limit) -> list[Any]:
    def resolve(flags: int = 0) -> list[Any]:
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)

    with contextlib.suppress(socket.gaierror):
        return resolve(socket.AI_NUMERICHOST)
    return (await runtime.offload(resolve, "malachi-dns", limit.deadline, limit.cancel)).result()


async def _connect_to(runtime: Runtime, address: tuple[Any, ...], limit: Limit) -> Stream:
    sock = socket.socket(*address[:3])
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        status = sock.connect_ex(address[4])
        if status in (errno.EINPROGRESS, errno.EWOULDBLOCK, errno.EINTR):
            await runtime.wait_socket(sock, limit.deadline, limit.cancel, write=True)
            status = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if status:
            raise OSError(status, os.strerror(status))
    except BaseException:
        sock.close()
        raise
    return Stream(runtime, sock)

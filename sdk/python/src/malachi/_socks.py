"""Tunnels through SOCKS proxies."""

import contextlib
import socket
from collections.abc import Awaitable, Callable
from ipaddress import ip_address
from urllib.parse import SplitResult, unquote_to_bytes

from ._stream import Limit, Stream, StreamError, look_up

SOCKS_SCHEMES = ("socks4", "socks4a", "socks5", "socks5h")

# Sends a message, and returns that many bytes of the reply.
type _Ask = Callable[[bytes, int], Awaitable[bytes]]


async def open_tunnel(
    stream: Stream, read: Callable[[int], Awaitable[bytes]], proxy: SplitResult, host: str, port: int, limit: Limit
) -> None:
    """Ask the proxy at the other end of a stream to connect it to a host."""

    async def ask(message: bytes, size: int) -> bytes:
        await stream.write(message, limit)
        return await read(size)

    if proxy.scheme in ("socks4", "socks5"):  # with the other schemes, the proxy resolves the name
        addresses = await look_up(stream.runtime, host, port, limit)
        host = next((a for a in addresses if a[0] == socket.AF_INET), addresses[0])[4][0]
    address = b""
    with contextlib.suppress(ValueError):
        address = ip_address(host).packed
    connect = _connect_4 if proxy.scheme.startswith("socks4") else _connect_5
    await connect(ask, proxy, host.encode("idna"), address, port.to_bytes(2))


async def _connect_4(ask: _Ask, proxy: SplitResult, name: bytes, address: bytes, port: bytes) -> None:
    user = unquote_to_bytes(proxy.username or "") + b"\0"
    # The address 0.0.0.1 says that a name follows.
    target = address + user if len(address) == 4 else b"\0\0\0\1" + user + name + b"\0"
    if (status := (await ask(b"\4\1" + port + target, 8))[1]) != 90:
        raise StreamError(f"the proxy refused the connection with SOCKS status {status}")


async def _connect_5(ask: _Ask, proxy: SplitResult, name: bytes, address: bytes, port: bytes) -> None:
    choice = await ask(b"\5" + _with_length(b"\0" if proxy.username is None else b"\0\2"), 2)
    if choice == b"\5\2":
        user, password = (_with_length(unquote_to_bytes(part or "")) for part in (proxy.username, proxy.password))
        if (await ask(b"\1" + user + password, 2))[1]:
            raise StreamError("the proxy refused the user name and password in its URL")
    elif choice != b"\5\0":
        raise StreamError("the proxy needs a user name and password, or is not SOCKS5: check its URL")
    target = {4: b"\1", 16: b"\4"}[len(address)] + address if address else b"\3" + _with_length(name)
    _, status, _, kind = await ask(b"\5\1\0" + target + port, 4)
    if status:
        raise StreamError(f"the proxy refused the connection with SOCKS status {status}")
    size = {1: 4, 4: 16}.get(kind) or (await ask(b"", 1))[0]
    await ask(b"", size + 2)  # the proxy's own address and port


def _with_length(field: bytes) -> bytes:
    if len(field) > 255:
        raise StreamError("SOCKS allows 255 bytes for a host name, user name or password")
    return bytes([len(field)]) + field

"""HTTP/1.1 POST requests, with a connection pool and proxies. Redirects are not followed."""

import contextlib
import re
import ssl
import sys
import threading
import time
import urllib.request
import weakref
import zlib
from base64 import b64encode
from collections.abc import Mapping
from dataclasses import dataclass
from os import PathLike
from urllib.parse import SplitResult, quote, unquote, urlsplit

from connectrpc.code import Code

from ._errors import MalachiError, invalid
from ._process import reset_after_fork
from ._proxy import find_proxy
from ._runtime import Expired, Runtime, check_deadline
from ._socks import SOCKS_SCHEMES, open_tunnel
from ._stream import Limit, Stream, StreamError, TLSStream, connect, is_network_error
from ._trust import add_system_cas
from ._wait import Cancel

_MAX_HEAD_BYTES = 64 << 10
_MAX_BODY_BYTES = 64 << 20  # a page has at most 8 MiB of payload
_MAX_IDLE_CONNECTIONS = 64
# Below the idle timeouts of common load balancers, which may drop a connection without a sign.
_MAX_IDLE_SECONDS = 30


@dataclass
class HTTPResponse:
    status: int
    headers: dict[str, str]
    body: bytes = b""
    reusable: bool = False


@dataclass
class _Idle:
    server: str
    stream: Stream
    since: float


class Transport:
    """Safe for concurrent use. It has no threads or tasks."""

    def __init__(self, runtime: Runtime, ca_file: str | PathLike[str] | None) -> None:
        self._runtime = runtime
        self._ca_file = ca_file or None
        self._proxies = urllib.request.getproxies_environment()
        self._tls: ssl.SSLContext | None = None
        self._closed = False
        self._idle: list[_Idle] = []
        if ca_file:
            try:
                self._load_tls()
            except (FileNotFoundError, PermissionError) as error:  # released programs catch these
                raise type(error)(error.errno, error.strerror, str(ca_file)) from None
            except OSError as error:
                raise invalid(f"ca_file {ca_file} is not a readable file of PEM certificates: {error}") from error
        weakref.finalize(self, _close_all, self._idle).atexit = False
        reset_after_fork(self)

    def _reset(self) -> None:
        self._lock = threading.RLock()
        _close_all(self._idle)

    def _load_tls(self) -> ssl.SSLContext:
        if not self._tls:
            self._tls = self._create_tls()
        return self._tls

    def _create_tls(self) -> ssl.SSLContext:
        context: ssl.SSLContext
        if not self._ca_file and sys.platform in ("darwin", "win32"):
            # OpenSSL does not read the keychain, nor the roots that Windows fetches on demand.
            import truststore

            context = truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        else:
            context = ssl.create_default_context(cafile=self._ca_file)
            if not self._ca_file:
                add_system_cas(context)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # it refuses many private CAs that Go accepts
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # ca_file may hold an intermediate CA
        context.hostname_checks_common_name = False
        return context

    def close(self) -> None:
        with self._lock:
            self._closed = True
            _close_all(self._idle)

    async def post(
        self, server: str, path: str, headers: Mapping[str, str], body: bytes, timeout: float, cancel: Cancel | None
    ) -> HTTPResponse:
        """Make one attempt within `timeout`. Exceptions that are not the network's pass through."""
        limit, url = Limit(time.monotonic() + timeout, cancel), urlsplit(server)
        proxy = find_proxy(url, self._proxies)
        target = quote(url.path, safe="/%:@!$&'()*+,;=") + path
        headers = {**headers, "host": _authority(url), "accept-encoding": "gzip", "content-length": str(len(body))}
        headers.setdefault("user-agent", "malachi-python")  # some firewalls refuse requests without one
        if proxy and proxy.scheme not in SOCKS_SCHEMES and url.scheme == "http":
            target, headers = f"http://{_authority(url)}{target}", headers | _proxy_credential(proxy)
        request = _format_head(f"POST {target}", headers) + body
        stream = None
        try:
            stream = self._take_idle(server) or await self._connect(url, proxy, limit)
            response = await _exchange(stream, request, limit)
        except BaseException as error:
            if stream:
                stream.close()
            if stream and (isinstance(error, Expired) or is_network_error(error)):
                self._close_idle(server)
            where, sent = f"{server} through the proxy {proxy.hostname}" if proxy else server, stream is not None
            if isinstance(error, Expired):
                message = f"{where}: no response within {timeout:g} s"
                raise MalachiError(Code.DEADLINE_EXCEEDED, message, outcome_unknown=sent) from None
            if is_network_error(error):
                raise MalachiError(Code.UNAVAILABLE, f"{where}: {error}", outcome_unknown=sent) from error
            if isinstance(error, MalachiError):  # canceled
                error.outcome_unknown = sent
            raise
        with self._lock:
            if response.reusable and not self._closed:
                self._idle.append(_Idle(server, stream, time.monotonic()))
            else:
                stream.close()
        return response

    def _close_idle(self, server: str) -> None:
        """A gateway may have forgotten them all, and each would cost another attempt."""
        with self._lock:
            while stream := self._take_idle(server):
                stream.close()

    def _take_idle(self, server: str) -> Stream | None:
        with self._lock:
            idle, oldest = self._idle, time.monotonic() - _MAX_IDLE_SECONDS
            while idle and (len(idle) > _MAX_IDLE_CONNECTIONS or idle[0].since < oldest):
                idle.pop(0).stream.close()
            for index in reversed(range(len(idle))):
                if idle[index].server == server:
                    if (stream := idle.pop(index).stream).is_idle():
                        return stream
                    stream.close()
        return None

    async def _connect(self, url: SplitResult, proxy: SplitResult | None, limit: Limit) -> Stream:
        first = proxy or url
        stream = await connect(self._runtime, first.hostname or "", _port(first), limit)
        try:
            stream = await self._secure(stream, first, limit)
            if proxy and proxy.scheme in SOCKS_SCHEMES:
                read = _Reader(stream, limit).read_exactly
                await open_tunnel(stream, read, proxy, url.hostname or "", _port(url), limit)
            elif proxy and url.scheme == "https":
                target = _authority(url) if url.port else f"{_authority(url)}:443"
                await stream.write(
                    _format_head(f"CONNECT {target}", {"host": target} | _proxy_credential(proxy)), limit
                )
                if (status := (await _Reader(stream, limit).read_head()).status) // 100 != 2:
                    raise StreamError(f"the proxy refused the connection with HTTP status {status}")
            if proxy:
                stream = await self._secure(stream, url, limit)
        except BaseException:
            stream.close()
            raise
        return stream

    async def _secure(self, stream: Stream, url: SplitResult, limit: Limit) -> Stream:
        if url.scheme == "https":
            stream = TLSStream(stream, self._load_tls(), (url.hostname or "").rstrip("."))
            try:
                await stream.handshake(limit)
            except ssl.SSLCertVerificationError:
                if self._ca_file:  # the CA may have been replaced, so the retry uses the current file
                    with contextlib.suppress(OSError):  # an unreadable file leaves the previous CAs in use
                        self._tls = self._create_tls()
                raise
        return stream


async def _exchange(stream: Stream, request: bytes, limit: Limit) -> HTTPResponse:
    complete = True
    try:
        await stream.write(request, limit)
    except OSError as error:
        if not is_network_error(error):
            raise
        complete = False  # a server may refuse a request without reading it, and say why
    response = await _Reader(stream, limit).read_response()
    response.reusable &= complete
    return response


class _Reader:
    """Parses one response."""

    def __init__(self, stream: Stream, limit: Limit) -> None:
        self._stream = stream
        self._limit = limit
        self._buffer = bytearray()

    async def read_head(self) -> HTTPResponse:
        first, *lines = (await self._read_until(b"\r\n\r\n")).decode("latin-1").split("\r\n")
        if not (match := re.match(r"HTTP/1\.([01]) ([0-9]{3})", first)):
            raise StreamError("the response is not HTTP/1.1: check the URL's scheme and port")
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        reusable = match[1] == "1" and "close" not in headers.get("connection", "").lower()
        return HTTPResponse(int(match[2]), headers, reusable=reusable)

    async def read_response(self) -> HTTPResponse:
        while (response := await self.read_head()).status < 200:
            pass
        if response.status in (204, 304):
            body = b""
        elif "chunked" in response.headers.get("transfer-encoding", "").lower():
            body = await self._read_chunks()
        elif length := response.headers.get("content-length"):
            body = await self.read_exactly(_parse_size(length, 10))
        else:
            while await self._fill():
                _check_size(len(self._buffer))
            body, response.reusable = bytes(self._buffer), False
        response.body = _gunzip(body) if response.headers.get("content-encoding") == "gzip" else body
        response.reusable &= not self._buffer
        return response

    async def _read_chunks(self) -> bytes:
        body = bytearray()
        while size := _parse_size((await self._read_until(b"\r\n")).decode("latin-1").partition(";")[0], 16):
            _check_size(len(body) + size)
            body += await self.read_exactly(size)
            await self.read_exactly(2)
        while await self._read_until(b"\r\n"):  # trailers
            pass
        return bytes(body)

    async def _read_until(self, end: bytes) -> bytes:
        while (at := self._buffer.find(end)) < 0:
            if len(self._buffer) > _MAX_HEAD_BYTES:
                raise StreamError(f"the response's header exceeds {_MAX_HEAD_BYTES} bytes")
            await self._fill_or_fail()
        return (await self.read_exactly(at + len(end)))[:at]

    async def read_exactly(self, size: int) -> bytes:
        while len(self._buffer) < size:
            await self._fill_or_fail()
        data = bytes(memoryview(self._buffer)[:size])
        del self._buffer[:size]
        return data

    async def _fill_or_fail(self) -> None:
        if not await self._fill():
            raise StreamError("the connection was closed before the end of the response")

    async def _fill(self) -> bool:
        check_deadline(self._limit.deadline, None)  # a response may go on without a pause
        data = await self._stream.read(self._limit)
        self._buffer += data
        return bool(data)


def _parse_size(text: str, base: int) -> int:
    if not re.fullmatch("[0-9]{1,16}" if base == 10 else "[0-9a-fA-F]{1,16}", text.strip()):
        raise StreamError("the response has an invalid length")
    return _check_size(int(text, base))


def _check_size(size: int) -> int:
    if size > _MAX_BODY_BYTES:
        raise StreamError(f"the response exceeds {_MAX_BODY_BYTES} bytes")
    return size


def _gunzip(data: bytes) -> bytes:
    decompressor = zlib.decompressobj(wbits=31)
    try:
        body = decompressor.decompress(data, _MAX_BODY_BYTES + 1)
    except zlib.error as error:
        raise StreamError(f"the response is not valid gzip: {error}") from error
    _check_size(len(body))
    if (data and not decompressor.eof) or decompressor.unused_data:
        raise StreamError("the response is not one complete gzip stream")
    return body


def _format_head(start: str, headers: Mapping[str, str]) -> bytes:
    lines = [f"{start} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    if not all(line.isascii() and line.isprintable() for line in lines):
        raise invalid("a request header has a character that is not printable ASCII")
    return "\r\n".join([*lines, "", ""]).encode()


def _authority(url: SplitResult) -> str:
    if url.netloc.isascii():
        return url.netloc
    return (url.hostname or "").encode("idna").decode() + (f":{url.port}" if url.port else "")


def _port(url: SplitResult) -> int:
    return url.port or {"http": 80, "https": 443}.get(url.scheme, 1080)


def _proxy_credential(proxy: SplitResult) -> dict[str, str]:
    if proxy.username is None:
        return {}
    pair = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
    return {"proxy-authorization": f"Basic {b64encode(pair.encode()).decode()}"}


def _close_all(idle: list[_Idle]) -> None:
    while idle:
        idle.pop().stream.close()

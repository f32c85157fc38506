import asyncio
import contextlib
import gzip
import math
import select
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import pytest
from fake import Call, FakeBroker, Serve
from protobuf.wkt import Empty

from malachi import Client, MalachiError, _http, _proxy, _stream, _trust
from malachi._proxy import find_proxy
from malachi._runtime import THREADS, Expired, Tasks, run
from malachi._stream import Limit, Stream, connect
from malachi._wait import When
from malachi.v1.admin_pb import CreateTopicRequest, ListTopicsRequest, ListTopicsResponse
from malachi.v1.common_pb import PageRequest

OK = b"HTTP/1.1 200 OK\r\ncontent-type: application/proto\r\n"
BODY = ListTopicsResponse(next_page_token="next").to_binary()


@contextlib.contextmanager
def responding(*responses: Iterable[bytes]) -> Iterator[tuple[str, list[bytes]]]:
    """Serve one connection with raw bytes. Yield the URL and the requests."""
    requests: list[bytes] = []

    def respond() -> None:
        with contextlib.suppress(OSError), listener.accept()[0] as peer:
            for response in responses:
                requests.append(peer.recv(1 << 16))
                for part in response:
                    peer.sendall(part)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=respond, daemon=True)
        thread.start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}", requests


def call(url: str, timeout: float = 60) -> str:
    with Client(url, credential="k", allow_insecure_credential=True, request_timeout=timeout, retry_timeout=0.001) as c:
        return c.admin.list_topics(ListTopicsRequest()).next_page_token


@pytest.mark.parametrize(
    "response",
    [
        OK + b"\r\n" + BODY,
        b"HTTP/1.1 100 Continue\r\n\r\n" + OK + b"content-length: 6\r\n\r\n" + BODY,
        OK + b"Transfer-Encoding: chunked\r\n\r\n1;x\r\n%b\r\n5\r\n%b\r\n0\r\na: b\r\n\r\n" % (BODY[:1], BODY[1:]),
        OK + b"content-encoding: gzip\r\n\r\n" + gzip.compress(BODY),
    ],
    ids=["until the end", "length", "chunks", "gzip"],
)
def test_response_framing(response: bytes) -> None:
    with responding(bytes([byte]) for byte in response) as (url, _):
        assert call(url) == "next"


BAD_RESPONSES: dict[str, Callable[[], bytes]] = {
    "Temporary Redirect": lambda: b"HTTP/1.1 307 X\r\nlocation: /other\r\n\r\n",
    "response exceeds": lambda: OK + b"content-length: 99999999999\r\n\r\n",
    "exceeds 67108864": lambda: OK + b"content-encoding: gzip\r\n\r\n" + gzip.compress(bytes(65 << 20), 1),
    "one complete gzip": lambda: OK + b"content-encoding: gzip\r\n\r\n" + gzip.compress(BODY) * 2,
    "header exceeds": lambda: OK + b"a" * (1 << 20),
    "invalid length": lambda: OK + b"content-length: -1\r\n\r\n",
    "closed before the end": lambda: OK + b"content-length: 7\r\n\r\n" + BODY,
    "not HTTP": lambda: b"SSH-2.0\r\n\r\n",
    "not valid": lambda: OK + b"\r\n\xff\xff",
    "content type 'text/html'": lambda: b"HTTP/1.1 200 OK\r\ncontent-type: text/html\r\n\r\n",
}


@pytest.mark.parametrize("message", BAD_RESPONSES)
def test_bad_responses_are_errors(message: str) -> None:
    with responding([BAD_RESPONSES[message]()]) as (url, _), pytest.raises(MalachiError, match=message):
        call(url)


EMPTY = OK + b"content-length: 0\r\n\r\n"


def test_a_write_that_is_lost_on_a_reused_connection_has_an_unknown_outcome() -> None:
    with responding([EMPTY], []) as (url, requests), Client(url) as client:
        client.admin.list_topics(ListTopicsRequest())
        with pytest.raises(MalachiError, match="outcome unknown"):
            client.admin.create_topic(CreateTopicRequest())
    assert [b"user-agent: " in request for request in requests] == [True, True]


def test_a_connection_that_the_server_has_closed_is_not_reused(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    broker = serve(lambda _: Empty())
    # It promises to keep the connection, and closes it.
    monkeypatch.setattr(broker.RequestHandlerClass, "respond", lambda request, *_: request.wfile.write(EMPTY))
    with Client(broker.url, retry_timeout=0.001) as client:
        for _ in range(2):
            client.admin.create_topic(CreateTopicRequest())
            select.select([client._connection._transport._idle[0].stream.socket], [], [], 60)
    assert len(broker.calls) == 2


@pytest.mark.skipif(not hasattr(socket, "MSG_NOSIGNAL"), reason="needs MSG_NOSIGNAL")
def test_a_write_to_a_closed_connection_raises_no_signal() -> None:
    ours, theirs = socket.socketpair()
    theirs.close()
    previous = signal.signal(signal.SIGPIPE, lambda *_: pytest.fail("SIGPIPE"))
    try:
        with ours, pytest.raises(BrokenPipeError):
            run(Stream(THREADS, ours).write(b"a", Limit(math.inf, None)))
    finally:
        signal.signal(signal.SIGPIPE, previous)


def bind_loopback(stack: contextlib.ExitStack, behavior: str, *, ipv6: bool) -> socket.socket:
    """Return a socket that accepts, refuses or drops connections. IPv4 is the fallback."""
    try:
        sock = stack.enter_context(socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET))
        sock.bind(("::1" if ipv6 else "127.0.0.1", 0))
    except OSError:
        if not ipv6:
            raise
        return bind_loopback(stack, behavior, ipv6=False)
    if behavior != "refuses":
        sock.listen(0)
    if behavior == "drops":  # Linux ignores connection requests while the backlog is full
        stack.enter_context(socket.create_connection(sock.getsockname()[:2]))
        select.select([sock], [], [], 60)
    return sock


def connect_to(
    monkeypatch: pytest.MonkeyPatch, socks: list[socket.socket], timeout: float, asynchronous: bool
) -> object:
    """Connect to a host with the addresses of the sockets, and return the one that was reached."""
    addresses = [(sock.family, sock.type, 0, "", sock.getsockname()) for sock in socks]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: addresses)
    start = time.monotonic()
    limit = Limit(start + timeout, When(lambda: time.monotonic() > start + 30))
    connecting = connect(Tasks() if asynchronous else THREADS, "localhost", 1, limit)
    with (asyncio.run(connecting) if asynchronous else run(connecting)).socket as sock:
        return sock.getpeername()


@pytest.mark.skipif(sys.platform != "linux", reason="needs the backlog of Linux")
@pytest.mark.parametrize("asynchronous", [False, True])
class TestSeveralAddresses:
    @pytest.mark.parametrize("behavior", ["refuses", "drops"])
    def test_the_next_is_reached_however_long_the_timeout_is(
        self, monkeypatch: pytest.MonkeyPatch, asynchronous: bool, behavior: str
    ) -> None:
        with contextlib.ExitStack() as stack:
            socks = [bind_loopback(stack, behavior, ipv6=True), bind_loopback(stack, "accepts", ipv6=False)]
            assert connect_to(monkeypatch, socks, 3600, asynchronous) == socks[1].getsockname()

    def test_a_slow_one_is_not_given_up(self, monkeypatch: pytest.MonkeyPatch, asynchronous: bool) -> None:
        with contextlib.ExitStack() as stack:
            socks = [bind_loopback(stack, "drops", ipv6=True), bind_loopback(stack, "refuses", ipv6=False)]
            start_connecting = _stream._start_connecting

            def recover_at_second_attempt(address: tuple[Any, ...]) -> socket.socket:
                if address[4] == socks[1].getsockname():
                    socks[0].accept()[0].close()
                return start_connecting(address)

            monkeypatch.setattr(_stream, "_start_connecting", recover_at_second_attempt)
            assert connect_to(monkeypatch, socks, 3600, asynchronous) == socks[0].getsockname()

    @pytest.mark.parametrize(
        ("behavior", "timeout", "error"), [("refuses", 3600, ConnectionRefusedError), ("drops", 0.01, Expired)]
    )
    def test_all_can_fail(
        self, monkeypatch: pytest.MonkeyPatch, asynchronous: bool, behavior: str, timeout: float, error: type[Exception]
    ) -> None:
        with contextlib.ExitStack() as stack:
            socks = [bind_loopback(stack, behavior, ipv6=ipv6) for ipv6 in (True, False)]
            with pytest.raises(error):
                connect_to(monkeypatch, socks, timeout, asynchronous)


def test_address_families_alternate() -> None:
    addresses = [(6, "a"), (6, "b"), (6, "c"), (4, "d")]
    assert "".join(name for _, name in _stream._alternate_families(addresses)) == "adbc"


def test_the_timeout_covers_a_response_that_never_ends() -> None:
    endless = iter(lambda: b"HTTP/1.1 100 Continue\r\n\r\n", None)
    with responding(endless) as (url, _), pytest.raises(MalachiError, match="deadline_exceeded"):
        call(url, 0.05)


@pytest.mark.parametrize("kind", [Exception, TimeoutError, KeyboardInterrupt])
def test_an_exception_of_a_signal_handler_passes_through(serve: Serve, kind: type[BaseException]) -> None:
    main, done = threading.get_ident(), threading.Event()

    def interrupt(_: Call) -> None:
        signal.pthread_kill(main, signal.SIGUSR1)
        done.wait(60)

    def on_signal(*_: object) -> None:
        raise kind("from the handler")

    previous = signal.signal(signal.SIGUSR1, on_signal)
    try:
        with pytest.raises(kind, match=r"^from the handler$"):
            call(serve(interrupt).url, 5)
    finally:
        done.set()
        signal.signal(signal.SIGUSR1, previous)


def test_only_other_hosts_than_loopback_are_proxied(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    with responding([OK + b"\r\n" + BODY]) as (proxy, requests):
        monkeypatch.setenv("http_proxy", proxy.replace("//", "//u:p@"))
        monkeypatch.setenv("no_proxy", "")
        assert call(serve(lambda _: Empty()).url) == ""
        assert call("http://broker.test:4040") == "next"
    assert requests[0].startswith(b"POST http://broker.test:4040/malachi.v1.AdminService/ListTopics ")
    assert b"proxy-authorization: Basic dTpw\r\n" in requests[0]


def test_a_proxy_for_https_does_not_see_the_credential(monkeypatch: pytest.MonkeyPatch) -> None:
    with responding([b"HTTP/1.1 403 Forbidden\r\n\r\n"]) as (proxy, requests):
        monkeypatch.setenv("https_proxy", proxy)
        monkeypatch.setenv("no_proxy", "")
        with pytest.raises(MalachiError, match=r"through the proxy 127\.0\.0\.1: .* 403"):
            call("https://broker.test")
    assert requests == [b"CONNECT broker.test:443 HTTP/1.1\r\nhost: broker.test:443\r\n\r\n"]


GRANTED_4, GRANTED_5 = b"\0\x5a" + bytes(6), b"\5\0\0\1" + bytes(6)


@pytest.mark.parametrize(
    ("prefix", "dialog"),
    [
        ("socks4://", {b"\4\1\0\1\x7f\0\0\1\0": GRANTED_4}),
        ("socks4a://u@", {b"\4\1\0\1\0\0\0\1u\0localhost\0": GRANTED_4}),
        ("socks5://", {b"\5\1\0": b"\5\0", b"\5\1\0\1\x7f\0\0\1\0\1": GRANTED_5}),
        (
            "socks5h://u:p%40@",
            {b"\5\2\0\2": b"\5\2", b"\1\1u\2p@": b"\1\0", b"\5\1\0\3\x09localhost\0\1": b"\5\0\0\3\1a\0\0"},
        ),
    ],
)
def test_socks(monkeypatch: pytest.MonkeyPatch, prefix: str, dialog: dict[bytes, bytes]) -> None:
    replies = [[bytes([byte]) for byte in reply] for reply in dialog.values()]
    with responding(*replies, [OK + b"\r\n" + BODY]) as (proxy, requests):
        proxy_loopback(monkeypatch, proxy.replace("http://", prefix))
        assert call("http://localhost:1") == "next"
    assert requests[:-1] == list(dialog)
    assert requests[-1].startswith(b"POST /malachi.v1.")
    assert b"proxy-authorization" not in requests[-1]


def test_https_stays_encrypted_in_a_socks_tunnel(monkeypatch: pytest.MonkeyPatch) -> None:
    with responding([b"\5\0"], [GRANTED_5], []) as (proxy, requests):
        proxy_loopback(monkeypatch, proxy.replace("http", "socks5h"))
        with pytest.raises(MalachiError):
            call("https://localhost:1")
    assert requests[2].startswith(b"\x16\3")  # a TLS handshake


def test_a_refusal_of_a_socks_proxy_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    with responding([b"\5\0"], [b"\5\2\0\1" + bytes(6)]) as (proxy, _):
        proxy_loopback(monkeypatch, proxy.replace("http", "socks5h"))
        with pytest.raises(MalachiError, match=r"SOCKS status 2$"):
            call("http://localhost:1")


def proxy_loopback(monkeypatch: pytest.MonkeyPatch, proxy: str) -> None:
    monkeypatch.setattr(_proxy, "is_loopback", lambda _: False)
    for name, value in {"http_proxy": proxy, "https_proxy": proxy, "no_proxy": ""}.items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize(
    ("host", "proxied"), [("a.test", False), ("b.a.test", False), ("ba.test", True), ("192.0.2.7", False)]
)
def test_no_proxy(host: str, proxied: bool) -> None:
    assert (
        bool(find_proxy(urlsplit(f"https://{host}"), {"all": "proxy.test", "no": ".a.test, 192.0.2.0/24"})) == proxied
    )


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
def test_tls_checks_the_authority_and_the_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out ca -subj /CN=test"
    subprocess.run([*command.split(), "-addext", "subjectAltName=DNS:localhost"], cwd=tmp_path, check=True)
    context, large = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), "x" * (1 << 20)
    context.load_cert_chain(tmp_path / "ca", tmp_path / "key")
    broker = FakeBroker(lambda call: ListTopicsResponse(next_page_token=large + str(len(call.body) > len(large))))
    broker.socket = context.wrap_socket(broker.socket, server_side=True)
    threading.Thread(target=broker.serve_forever, args=(0.01,)).start()

    def call_with(host: str, ca_file: Path | None) -> str:
        with Client(f"https://{host}:{broker.server_port}", ca_file=ca_file, retry_timeout=0.001) as client:
            return client.admin.list_topics(ListTopicsRequest(page=PageRequest(page_token=large))).next_page_token

    monkeypatch.setattr(_http, "sys", SimpleNamespace(platform="linux"))
    try:
        assert call_with("localhost", tmp_path / "ca") == large + "True"
        for host, ca_file in ("localhost", None), ("127.0.0.1", tmp_path / "ca"):
            with pytest.raises(MalachiError, match=r"certificate verify failed(?!.*outcome unknown)"):
                call_with(host, ca_file)
        for name in "SSL_CERT_FILE", "SSL_CERT_DIR":
            monkeypatch.delenv(name, raising=False)
        (hashed := tmp_path / "hashed").mkdir()
        shutil.copy(tmp_path / "ca", hashed / "ca.pem")
        subprocess.run(["openssl", "rehash", hashed], check=True)
        for name, path in ("_BUNDLES", tmp_path / "ca"), ("_DIRECTORIES", tmp_path), ("_DIRECTORIES", hashed):
            with monkeypatch.context() as patch:
                patch.setattr(_trust, name, (f"{tmp_path}/missing", str(path)))
                assert call_with("localhost", None)
                patch.setenv("SSL_CERT_FILE", str(tmp_path / "missing"))  # it replaces those paths
                with pytest.raises(MalachiError, match="certificate verify failed"):
                    call_with("localhost", None)
        for name, value in ("SSL_CERT_FILE", f"{tmp_path}/ca"), ("SSL_CERT_DIR", f"{tmp_path}/missing:{tmp_path}"):
            with monkeypatch.context() as patch:
                patch.setenv(name, value)
                assert call_with("localhost", None)
        for platform in "darwin", "win32":
            monkeypatch.setattr(_http, "sys", SimpleNamespace(platform=platform))
            monkeypatch.setitem(sys.modules, "truststore", None)  # ca_file replaces the system's CAs
            assert call_with("localhost", tmp_path / "ca")
            system = SimpleNamespace(SSLContext=lambda _: ssl.create_default_context(cafile=tmp_path / "ca"))
            monkeypatch.setitem(sys.modules, "truststore", system)
            assert call_with("localhost", None)
    finally:
        broker.stop()


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
@pytest.mark.parametrize("named", [True, False])
def test_tls_trusts_an_intermediate_authority_and_ignores_the_common_name(tmp_path: Path, named: bool) -> None:
    def issue(name: str, options: str) -> None:
        key = f"-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key"
        command = f"openssl req -x509 {key} -out {name} -subj /CN={name} {options}"
        subprocess.run(command.split(), cwd=tmp_path, check=True)

    issue("root", "")
    issue("middle", "-CA root -CAkey root.key")
    issue("localhost", "-CA middle -CAkey middle.key" + " -addext subjectAltName=DNS:localhost" * named)
    context, broker = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), FakeBroker(lambda _: Empty())
    context.load_cert_chain(tmp_path / "localhost", tmp_path / "localhost.key")
    broker.socket = context.wrap_socket(broker.socket, server_side=True)
    threading.Thread(target=broker.serve_forever, args=(0.01,)).start()
    client = Client(f"https://localhost:{broker.server_port}", ca_file=tmp_path / "middle", retry_timeout=0.001)
    try:
        with client, contextlib.nullcontext() if named else pytest.raises(MalachiError, match="Hostname mismatch"):
            client.admin.list_topics(ListTopicsRequest())
    finally:
        broker.stop()
    assert len(broker.calls) == named


def test_tls_follows_a_change_of_the_authority(tmp_path: Path) -> None:
    for name in "old", "new":
        key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key"
        command = f"openssl req -x509 {key} -out {name} -subj /CN={name} -addext subjectAltName=DNS:localhost"
        subprocess.run(command.split(), cwd=tmp_path, check=True)
    context, broker = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), FakeBroker(lambda _: Empty())
    context.load_cert_chain(tmp_path / "new", tmp_path / "key")
    broker.socket = context.wrap_socket(broker.socket, server_side=True)
    threading.Thread(target=broker.serve_forever, args=(0.01,)).start()
    try:
        with Client(f"https://localhost:{broker.server_port}", ca_file=tmp_path / "old", retry_timeout=20) as client:
            shutil.copy(tmp_path / "new", tmp_path / "old")
            client.admin.list_topics(ListTopicsRequest())
    finally:
        broker.stop()


def test_any_call_discovers_the_other_brokers(serve: Serve) -> None:
    given, other = serve(lambda _: Empty()), serve(lambda _: Empty())
    given.advertised = f"{given.url} {other.url}"
    with Client(given.url) as client:
        client.admin.list_topics(ListTopicsRequest())
        given.handle = lambda _: None
        client.admin.list_topics(ListTopicsRequest())
    assert other.calls[-1].method == "ListTopics"


def test_a_timeout_closes_the_idle_connections_to_its_address() -> None:
    transport = _http.Transport(THREADS, None)
    with socket.create_server(("127.0.0.1", 0)) as silent, contextlib.closing(transport):
        port = silent.getsockname()[1]
        url = f"http://127.0.0.1:{port}"
        for server in url, "other", url, url:
            stream = run(connect(THREADS, "127.0.0.1", port, Limit(math.inf, None)))
            transport._idle.append(_http._Idle(server, stream, math.inf))
        with pytest.raises(MalachiError, match="no response"):
            run(transport.post(url, "/", {}, b"", 0.01, None))
        assert [idle.server for idle in transport._idle] == ["other"]

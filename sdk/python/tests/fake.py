"""An HTTP server that stands in for a broker, for responses that a real one gives only rarely."""

import gzip
import json
from base64 import b64encode
from collections.abc import Callable
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from protobuf import Message

from malachi.v1.common_pb import ErrorDetail
from malachi.v1.produce_pb import GetRoutesResponse


@dataclass
class Call:
    method: str
    authorization: str | None
    cluster: str | None
    body: bytes
    wire_bytes: int


@dataclass
class Refusal:
    code: str
    detail: ErrorDetail | None = None


@dataclass
class RawResponse:
    status: int
    type: str
    body: str


# None closes the connection without a response.
Handler = Callable[[Call], Message[Any] | Refusal | RawResponse | None]


def with_level(handle: Handler) -> Handler:
    """Respond to the client's check of the level, and leave the other calls to `handle`."""
    return lambda call: GetRoutesResponse(level=23) if call.method == "GetRoutes" else handle(call)


class FakeBroker(ThreadingHTTPServer):
    def __init__(self, handle: Handler) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self.handle = handle
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.cluster = "ours"
        self.zone_servers: dict[str, str] = {}
        self.advertised = ""
        self.calls: list[Call] = []

    def stop(self) -> None:
        self.shutdown()
        self.server_close()


Serve = Callable[[Handler], FakeBroker]


class _Request(BaseHTTPRequestHandler):
    server: FakeBroker

    def log_message(self, *_: object) -> None:
        pass

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"] or 0))
        plain = gzip.decompress(body) if self.headers["content-encoding"] == "gzip" else body
        method = self.path.split("/")[-1]
        call = Call(method, self.headers["authorization"], self.headers["malachi-cluster"], plain, len(body))
        self.server.calls.append(call)
        match self.server.handle(call):
            case Refusal(code, detail):
                value = b64encode(detail.to_binary()).decode() if detail else ""
                details = [{"type": "malachi.v1.ErrorDetail", "value": value}] if detail else []
                self.respond(500, "application/json", json.dumps({"code": code, "details": details}).encode())
            case RawResponse(status, kind, text):
                self.respond(status, kind, text.encode(), is_from_proxy=True)
            case Message() as message:
                self.respond(200, "application/proto", message.to_binary())

    def respond(self, status: int, kind: str, body: bytes, *, is_from_proxy: bool = False) -> None:
        self.send_response(status)
        self.send_header("content-type", kind)
        self.send_header("content-length", str(len(body)))
        if self.server.cluster and not is_from_proxy:
            self.send_header("malachi-cluster", self.server.cluster)
        if local := self.server.zone_servers.get(self.headers["malachi-zone"] or ""):
            self.send_header("malachi-zone-server", local)
        if self.headers["malachi-discover"]:
            self.send_header("malachi-servers", self.server.advertised)
        self.end_headers()
        self.wfile.write(body)

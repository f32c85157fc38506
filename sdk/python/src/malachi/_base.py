"""What the two kinds of client share."""

import math
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Sequence
from os import PathLike
from typing import Any, ClassVar, NoReturn

from connectrpc.code import Code
from connectrpc.method import IdempotencyLevel
from connectrpc.request import RequestContext

from ._brokers import Brokers
from ._conditional import ConditionalWriter
from ._connection import Connection
from ._credential import Credential, CredentialCache
from ._errors import MalachiError, check_callbacks, check_range, check_type, invalid
from ._http import Transport
from ._runtime import THREADS, Runtime, Tasks, run
from ._tracer import Tracer
from ._transaction import Transactor


class BaseClient:
    """A handle to one cluster. It does no I/O until the first call, and works after a fork.

    `admin`, `groups`, `access`, `compaction`, `fetch` and `transactions` are the API's services.
    Their calls carry the credential, fail over, and raise `MalachiError`. A call with side effects
    is not retried after an unknown outcome.

    Args:
        servers: Base URLs of brokers or of a proxy. One reachable address is enough.
        credential: Sent as `Authorization: Bearer`.
        allow_insecure_credential: Send it over plain HTTP to hosts other than loopback.
        ca_file: PEM certificates to trust instead of the system's.
        discovery: Fail over to the brokers that the cluster advertises.
        zone: This client's availability zone, or `auto` for its broker's. Reads and keyless
            records then stay in it.
        request_timeout: Limit for one attempt, in seconds.
        retry_timeout: How long a call or a record is retried, in seconds. `math.inf` is allowed.
        tracer: Traces records. See `malachi.otel`.
    """

    _new_runtime: Callable[[], Runtime]
    _public_name: ClassVar[str] = "BaseClient"

    def __init__(
        self,
        servers: str | Sequence[str],
        *,
        credential: Credential | None = None,
        allow_insecure_credential: bool = False,
        ca_file: str | PathLike[str] | None = None,
        discovery: bool = True,
        zone: str | None = None,
        request_timeout: float = 10,
        retry_timeout: float = 120,
        tracer: Tracer | None = None,
    ) -> None:
        check_range("request_timeout", request_timeout, 0.001, 3600)
        check_range("retry_timeout", retry_timeout, 0.001, math.inf)
        check_type("servers", servers, Collection, "a URL or a list of URLs")
        check_type("ca_file", ca_file, str | PathLike | None, "a path")
        check_type("tracer", tracer, Tracer | None, "malachi.otel.Tracer()")
        check_type("zone", zone, str | None, "a name")
        if zone and not (zone.isascii() and zone.isprintable()):
            raise invalid("zone is not printable ASCII: use a name such as us-east-1a")
        if not isinstance(credential, str):
            check_callbacks(credential=credential)
        brokers = Brokers(
            [servers] if isinstance(servers, str) else servers,
            has_secret=credential is not None and not allow_insecure_credential,
        )
        runtime = type(self)._new_runtime()
        self._tracer = tracer
        self._connection = Connection(
            runtime,
            Transport(runtime, ca_file),
            brokers,
            None if credential is None else CredentialCache(runtime, credential, request_timeout),
            discovery=discovery,
            zone=zone,
            request_timeout=request_timeout,
            retry_timeout=retry_timeout,
        )
        self._conditional = ConditionalWriter(self._connection, tracer)
        self._transactor = Transactor(self._connection, tracer)
        self._add_services(Failover(self._connection))

    def _add_services(self, failover: Failover) -> None:
        raise NotImplementedError


class SyncClientBase(BaseClient):
    """The part of `Client` that producers and consumers need."""

    _new_runtime = staticmethod(lambda: THREADS)
    _public_name = "Client"


class AsyncClientBase(BaseClient):
    """The part of `AsyncClient` that producers and consumers need."""

    _new_runtime = Tasks
    _public_name = "AsyncClient"


def connection_of(client: BaseClient, kind: type[BaseClient], topic: str) -> Connection:
    """Check the first two arguments of a producer or a consumer."""
    check_type("client", client, kind, kind._public_name)
    check_type("topic", topic, str, "a string")
    return client._connection


class Failover:
    """An interceptor that sends the calls of a generated client through a connection."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def _call[Request, Response](
        self, request: Request, ctx: RequestContext[Request, Response]
    ) -> Coroutine[Any, Any, Response]:
        timeout = None if ctx.timeout_ms is None else max(ctx.timeout_ms, 1) / 1000
        return self._connection.call(
            ctx.method,
            request,
            topic="",  # an upgrade needs these calls
            attempt_timeout=timeout,
            retry_timeout=timeout,
            at_most_once=ctx.method.idempotency_level == IdempotencyLevel.UNKNOWN,
            # The protocol's own headers are set again for each attempt.
            headers={k: v for k, v in ctx.request_headers.items() if not k.startswith(("content-", "connect-"))},
        )

    def intercept_unary_sync[Request, Response](
        self, _next: object, request: Request, ctx: RequestContext[Request, Response], /
    ) -> Response:
        return run(self._call(request, ctx))

    async def intercept_unary[Request, Response](
        self, _next: object, request: Request, ctx: RequestContext[Request, Response], /
    ) -> Response:
        return await self._call(request, ctx)

    def intercept_server_stream_sync[Response](
        self, _next: Callable[..., Iterator[Response]], *_: object
    ) -> Iterator[Response]:
        _refuse_stream()

    def intercept_server_stream[Response](
        self, _next: Callable[..., AsyncIterator[Response]], *_: object
    ) -> AsyncIterator[Response]:
        _refuse_stream()


def _refuse_stream() -> NoReturn:
    raise MalachiError(Code.UNIMPLEMENTED, "this client has no streaming calls: use a consumer")

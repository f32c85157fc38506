"""The handle to a cluster."""

import math
from collections.abc import Callable, Iterator, Sequence
from os import PathLike
from pathlib import Path
from typing import Self

import pyqwest
from connectrpc.code import Code
from connectrpc.method import IdempotencyLevel
from connectrpc.request import RequestContext

from ._brokers import Brokers
from ._connection import Connection, Request, Response
from ._credential import Credential, CredentialCache
from ._errors import MalachiError, check_range
from .v1.access_connect import AccessServiceClientSync
from .v1.admin_connect import AdminServiceClientSync
from .v1.fetch_connect import FetchServiceClientSync
from .v1.group_connect import GroupServiceClientSync


class Client:
    """A handle to one cluster, to share between threads. It does no I/O until the first call.

    `admin`, `groups`, `access` and `fetch` are the services of the API. Their calls carry the
    credential, fail over, and raise `MalachiError`. A call with side effects is not retried after
    an unknown outcome.

    Args:
        servers: Base URLs of brokers or of a proxy. One reachable address is enough.
        credential: Sent as `Authorization: Bearer`.
        allow_insecure_credential: Send it over plain HTTP to hosts other than loopback.
        ca_file: PEM certificates to trust instead of the system's.
        discovery: Fail over to the brokers that the cluster advertises.
        request_timeout: Limit for one attempt, in seconds.
        retry_timeout: How long a call or a record is retried, in seconds. `math.inf` is allowed.
    """

    def __init__(
        self,
        servers: str | Sequence[str],
        *,
        credential: Credential | None = None,
        allow_insecure_credential: bool = False,
        ca_file: str | PathLike[str] | None = None,
        discovery: bool = True,
        request_timeout: float = 10,
        retry_timeout: float = 120,
    ) -> None:
        check_range("request_timeout", request_timeout, 0.001, 3600)
        check_range("retry_timeout", retry_timeout, 0.001, math.inf)
        brokers = Brokers(
            [servers] if isinstance(servers, str) else servers,
            has_secret=credential is not None and not allow_insecure_credential,
        )
        self._transport = pyqwest.SyncHTTPTransport(
            tls_ca_cert=Path(ca_file).read_bytes() if ca_file else None,
            tls_include_system_certs=not ca_file,
            use_system_dns=True,
            follow_redirects=False,
        )
        http = pyqwest.SyncClient(self._transport)
        self._connection = Connection(
            http,
            brokers,
            None if credential is None else CredentialCache(credential, request_timeout),
            discovery=discovery,
            request_timeout=request_timeout,
            retry_timeout=retry_timeout,
        )
        failover = [_Failover(self._connection)]
        self.admin = AdminServiceClientSync("", http_client=http, interceptors=failover)
        self.groups = GroupServiceClientSync("", http_client=http, interceptors=failover)
        self.access = AccessServiceClientSync("", http_client=http, interceptors=failover)
        self.fetch = FetchServiceClientSync("", http_client=http, interceptors=failover)

    def close(self) -> None:
        """Close the connections. Close producers and group consumers first."""
        self._connection.closed = True
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _Failover:
    """An interceptor that sends the calls of a generated client through a connection."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def intercept_unary_sync(
        self, _next: Callable[..., Response], request: Request, ctx: RequestContext[Request, Response], /
    ) -> Response:
        timeout = None if ctx.timeout_ms is None else max(ctx.timeout_ms, 1) / 1000
        return self._connection.call(
            ctx.method,
            request,
            attempt_timeout=timeout,
            retry_timeout=timeout,
            at_most_once=ctx.method.idempotency_level == IdempotencyLevel.UNKNOWN,
            # The protocol's own headers are set again for each attempt.
            headers={k: v for k, v in ctx.request_headers.items() if not k.startswith(("content-", "connect-"))},
        )

    def intercept_server_stream_sync(self, _next: Callable[..., Iterator[Response]], *_: object) -> Iterator[Response]:
        raise MalachiError(Code.UNIMPLEMENTED, "this client has no streaming calls: use Consumer")

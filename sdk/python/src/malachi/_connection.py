"""Calls to one cluster, with credentials, retries and failover."""

import itertools
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, cast

from connectrpc.code import Code
from connectrpc.method import IdempotencyLevel, MethodInfo, StreamType
from protobuf import Message

from ._brokers import Affinity, Broker, Brokers
from ._compression import Compressor
from ._credential import CredentialCache
from ._errors import MalachiError, check_type, from_response, invalid
from ._http import HTTPResponse, Transport
from ._process import check_fork
from ._records import logger
from ._runtime import Runtime
from ._wait import Cancel, Throttle, backoff, raise_if_canceled
from .v1.access_pb import WhoAmIRequest, WhoAmIResponse
from .v1.common_pb import Reason
from .v1.fetch_pb import GetCursorResponse
from .v1.produce_pb import GetRoutesRequest, GetRoutesResponse

_CLUSTER_HEADER = "malachi-cluster"
_ZONE_HEADER = "malachi-zone"
_DISCOVER_HEADER, _SERVERS_HEADER = "malachi-discover", "malachi-servers"
_ZONE_SERVER_HEADER = "malachi-zone-server"
_CONTENT_TYPE = "application/proto"
_QUIET_RETRY_SECONDS = 5
# The lowest feature level of a cluster that this package supports.
_FLOOR_LEVEL = 23


def method[Request, Response](
    service: str, name: str, request: type[Request], response: type[Response]
) -> MethodInfo[Request, Response]:
    """Describe a unary method of `malachi.v1`. The generated clients do not export theirs."""
    return MethodInfo(
        service_name=f"malachi.v1.{service}",
        name=name,
        input=request,
        output=response,
        idempotency_level=IdempotencyLevel.UNKNOWN,
        stream_type=StreamType.UNARY,
    )


_WHO_AM_I = method("AccessService", "WhoAmI", WhoAmIRequest, WhoAmIResponse)
GET_ROUTES = method("ProduceService", "GetRoutes", GetRoutesRequest, GetRoutesResponse)


class Connection:
    """Safe for concurrent use."""

    def __init__(
        self,
        runtime: Runtime,
        transport: Transport,
        brokers: Brokers,
        credential: CredentialCache | None,
        *,
        discovery: bool,
        zone: str | None,
        request_timeout: float,
        retry_timeout: float,
    ) -> None:
        self.request_timeout = request_timeout
        self.retry_timeout = retry_timeout
        self.closed = False
        self._needs_discovery = discovery  # until a response has listed the brokers
        self._is_level_checked = False  # it is high enough, which is final, or a proxy hides it
        self.runtime = runtime
        self._transport = transport
        self._warnings: set[str] = set()
        self._retries = Throttle(30)
        self._brokers = brokers
        self._credential = credential
        self._discovery = discovery
        self.zone = zone
        # The first cluster ID seen. It goes with every call, and other clusters refuse those.
        self._cluster: str | None = None

    async def call[Request, Response](
        self,
        info: MethodInfo[Request, Response],
        request: Request,
        *,
        cancel: Cancel | None = None,
        attempt_timeout: float | None = None,
        retry_timeout: float | None = None,
        at_most_once: bool = False,
        on_unknown: Callable[[], None] | None = None,
        headers: Mapping[str, str] | None = None,
        compressor: Compressor | None = None,
        affinity: Affinity | None = None,
        topic: str | None = None,
    ) -> Response:
        """Call until success, a permanent failure, or `retry_timeout`.

        A `retry_timeout` of 0 allows one attempt. With `at_most_once`, the call is not repeated
        after an unknown outcome. `on_unknown` is called for each attempt that has one, and may
        change the request. `topic` is the topic with which to check the cluster's level, or empty
        for no check. By default, it is the request's.
        """
        check_fork()
        self.runtime.check_caller()
        if not self._is_level_checked and info.name != GET_ROUTES.name:
            await self._check_level(getattr(request, "topic", "") if topic is None else topic, retry_timeout, cancel)
        started = time.monotonic()
        deadline = started + (self.retry_timeout if retry_timeout is None else retry_timeout)
        timeout = attempt_timeout or self.request_timeout
        body, headers = _encode(info, request), dict(headers or {})
        if compressor and (compressed := await compressor.compress(body)):
            body, headers["content-encoding"] = compressed, "gzip"

        def send(broker: Broker, own_headers: Mapping[str, str]) -> Awaitable[HTTPResponse]:
            return self._send(broker, info, body, {**headers, **own_headers}, timeout, cancel)

        for failures in itertools.count(1):
            raise_if_canceled(cancel)
            try:
                response = _decode(info, await self._attempt(info, send, timeout, cancel, affinity))
                break
            except MalachiError as error:
                if on_unknown and error.outcome_unknown:
                    on_unknown()
                    body = _encode(info, request)
                    headers.pop("content-encoding", None)
                error.outcome_unknown &= at_most_once
                delay = max(backoff(failures), error.retry_delay)
                if not error.temporary or error.outcome_unknown or time.monotonic() + delay >= deadline:
                    raise
                self.report_retry(info.name, started, error)
            await self.runtime.sleep(delay, cancel)
        if isinstance(response, GetRoutesResponse) and response.level >= _FLOOR_LEVEL:
            self._is_level_checked = True
        if self._discovery and isinstance(response, GetRoutesResponse | GetCursorResponse):
            self._needs_discovery = False
            if response.servers:
                self._brokers.discover(list(response.servers))
        return response

    async def _check_level(self, topic: str, retry_timeout: float | None, cancel: Cancel | None) -> None:
        """Raise if the cluster is too old.

        Its brokers would ignore the fields that they do not know, such as a tombstone or a filter.
        Whoever may use a topic may get its routes, which have the level.
        """
        if not topic:
            return
        try:
            request = GetRoutesRequest(topic=topic)
            routes = await self.call(GET_ROUTES, request, cancel=cancel, retry_timeout=retry_timeout)
        except MalachiError as error:
            if error.temporary or error.code == Code.CANCELED:
                raise
            # A broker's refusal has a reason, and the caller's own call gets a more precise one.
            self._is_level_checked |= not error.reason
            return
        if routes.level < _FLOOR_LEVEL:
            advice = f"upgrade all brokers to 0.8.0 or later, and run malachi cluster level {_FLOOR_LEVEL}"
            message = f"the cluster is too old for this client, which needs feature level {_FLOOR_LEVEL}: {advice}"
            raise MalachiError(Code.FAILED_PRECONDITION, message, reason=Reason.CONFLICT)

    def report_retry(self, operation: str, started: float, error: MalachiError) -> None:
        """Log that an operation is retried, if that has gone on for a while."""
        elapsed = time.monotonic() - started
        if elapsed >= _QUIET_RETRY_SECONDS and self._retries.add():
            logger.warning("still retrying %s after %d s: %s", operation, elapsed, error)

    def report_warning(self, warning: str) -> None:
        """Log the warning that a broker has given for a write, unless it is empty or known."""
        if warning and warning not in self._warnings:
            self._warnings.add(warning)
            logger.warning("%s", warning)

    def fail_over(self) -> None:
        """Move to the next broker, after a failure inside a successful response."""
        self._brokers.fail_over(self._brokers.current)

    def move(self, affinity: Affinity, server: str | None, cancel: Cancel | None) -> None:
        """Move a consumer to a known broker, or to a random one, so that reads are spread.

        It is probed in the background first, so an unreachable address delays no call. A zone
        overrides this.
        """
        if self.zone or affinity.moving or not (to := self._brokers.choose(server)):
            return

        async def probe() -> None:
            try:
                await self._probe(to, self.request_timeout / 2, cancel)
                affinity.broker = to
            except MalachiError:
                if not (cancel and cancel.is_set()):
                    to.failed_at = time.monotonic()
            finally:
                affinity.moving = False

        if to.checked:
            affinity.broker = to
        else:
            affinity.moving = True
            self.runtime.spawn(probe, "malachi-probe")

    def close(self) -> None:
        self.closed = True
        self._transport.close()

    async def _attempt(
        self,
        info: MethodInfo[Any, Any],
        send: Callable[[Broker, Mapping[str, str]], Awaitable[HTTPResponse]],
        timeout: float,
        cancel: Cancel | None,
        affinity: Affinity | None,
        *,
        may_renew: bool = True,
    ) -> bytes:
        if self.closed:
            raise MalachiError(Code.FAILED_PRECONDITION, "the client is closed: create another")
        token = await self._credential.get(cancel) if self._credential else None
        broker = affinity.broker if affinity and affinity.broker and affinity.broker.checked else self._brokers.current
        try:
            if not broker.checked:
                await self._probe(broker, min(timeout, self.request_timeout / 2), cancel)
            response = await send(broker, self._build_headers(token))
            if failure := _error_of(info, response, broker):
                raise failure
        except MalachiError as error:
            if error.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED):
                self._brokers.fail_over(broker)
            if self._credential and token and error.code == Code.UNAUTHENTICATED:
                self._credential.discard(token)
                expired = error.reason == Reason.TOKEN_EXPIRED
                # A key can be rotated and revoked while a long poll waits.
                if may_renew and (expired or await self._credential.differs_from(token, cancel)):
                    return await self._attempt(info, send, timeout, cancel, affinity, may_renew=False)
            raise
        self._cluster = self._cluster or response.headers.get(_CLUSTER_HEADER)
        if self._needs_discovery and (servers := response.headers.get(_SERVERS_HEADER)):
            self._needs_discovery = False
            self._brokers.discover(servers.split())
        self._follow_zone(broker, response)
        return response.body

    def _build_headers(self, token: str | None) -> dict[str, str]:
        headers = {_CLUSTER_HEADER: self._cluster} if self._cluster else {}
        if self.zone:
            headers[_ZONE_HEADER] = self.zone
        if self._needs_discovery:
            headers[_DISCOVER_HEADER] = "1"
        if token:
            headers["authorization"] = f"Bearer {token}"
        return headers

    def _follow_zone(self, broker: Broker, response: HTTPResponse) -> None:
        if local := response.headers.get(_ZONE_SERVER_HEADER):
            if self._discovery:
                self._brokers.add(local)
            self._brokers.follow(broker, local)

    async def _probe(self, broker: Broker, timeout: float, cancel: Cancel | None) -> None:
        """Check, without a credential, that a broker is up and belongs to this cluster.

        A dead broker then makes no outcome unknown, and a reassigned address never sees the
        credential.
        """
        try:
            response = await self._send(broker, _WHO_AM_I, b"", {}, timeout, cancel)
            # A refusal names the cluster too.
            if (failure := _error_of(_WHO_AM_I, response, broker)) and failure.temporary:
                raise failure
        except MalachiError as error:
            error.outcome_unknown = False
            raise
        cluster = response.headers.get(_CLUSTER_HEADER)
        if not broker.discovered:
            self._cluster = self._cluster or cluster
        if cluster != self._cluster if cluster else broker.discovered and self._credential:
            message = f"{broker.url} belongs to cluster {cluster}, not {self._cluster}"
            raise MalachiError(Code.UNAVAILABLE, message, reason=Reason.WRONG_CLUSTER)
        broker.checked = True

    async def _send(
        self,
        broker: Broker,
        info: MethodInfo[Any, Any],
        body: bytes,
        headers: Mapping[str, str],
        timeout: float,
        cancel: Cancel | None,
    ) -> HTTPResponse:
        protocol = {
            "content-type": _CONTENT_TYPE,
            "connect-protocol-version": "1",
            "connect-timeout-ms": str(math.ceil(timeout * 1000)),
        }
        path = f"/{info.service_name}/{info.name}"
        return await self._transport.post(broker.url, path, {**headers, **protocol}, body, timeout, cancel)


def _encode[Request](info: MethodInfo[Request, Any], request: Request) -> bytes:
    check_type("the request", request, info.input, info.input.__name__)
    try:
        return cast(Message[Any], request).to_binary()
    except (TypeError, ValueError, OverflowError) as error:
        raise invalid(str(error)) from error


def _decode[Response](info: MethodInfo[Any, Response], body: bytes) -> Response:
    try:
        return cast(Response, cast(type[Message[Any]], info.output).from_binary(body))
    except (ValueError, EOFError) as error:
        # A proxy can pass a truncated response on as a complete one.
        raise MalachiError(Code.UNAVAILABLE, f"the response is not valid: {error}", outcome_unknown=True) from error


def _error_of(info: MethodInfo[Any, Any], response: HTTPResponse, broker: Broker) -> MalachiError | None:
    if response.status != 200:
        # The client works without these two calls, so a proxy need not route them.
        is_404_final = _CLUSTER_HEADER in response.headers or info.name in (_WHO_AM_I.name, GET_ROUTES.name)
        return from_response(response.status, response.body, broker.url, is_404_final=is_404_final)
    if not (kind := response.headers.get("content-type", "")).startswith(_CONTENT_TYPE):
        message = f"{broker.url} responded with the content type {kind!r}: check that it is a broker"
        return MalachiError(Code.UNKNOWN, message, outcome_unknown=True)
    return None

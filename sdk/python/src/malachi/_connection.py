"""Calls to one cluster, with credentials, retries and failover."""

import itertools
import math
import time
from collections.abc import Callable, Mapping
from threading import Event
from typing import TypeVar

import pyqwest
from connectrpc.client import ConnectClientSync, ResponseMetadata
from connectrpc.code import Code
from connectrpc.errors import ConnectError
from connectrpc.method import IdempotencyLevel, MethodInfo, StreamType

from ._brokers import Broker, Brokers
from ._credential import CredentialCache
from ._errors import MalachiError, from_transport
from ._wait import backoff, raise_if_canceled, sleep
from .v1.access_pb import WhoAmIRequest, WhoAmIResponse
from .v1.common_pb import Reason
from .v1.fetch_pb import GetCursorResponse
from .v1.produce_pb import GetRoutesResponse

Request = TypeVar("Request")
Response = TypeVar("Response")

_CLUSTER_HEADER = "malachi-cluster"


def method(service: str, name: str, request: type[Request], response: type[Response]) -> MethodInfo[Request, Response]:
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


class Connection:
    """Safe for concurrent use."""

    def __init__(
        self,
        http: pyqwest.SyncClient,
        brokers: Brokers,
        credential: CredentialCache | None,
        *,
        discovery: bool,
        request_timeout: float,
        retry_timeout: float,
    ) -> None:
        self.request_timeout = request_timeout
        self.retry_timeout = retry_timeout
        self.closed = False
        self._http = http
        self._brokers = brokers
        self._credential = credential
        self._discovery = discovery
        # The first cluster ID seen. It goes with every call, and other clusters refuse those.
        self._cluster: str | None = None

    def call(
        self,
        info: MethodInfo[Request, Response],
        request: Request,
        *,
        cancel: Event | None = None,
        attempt_timeout: float | None = None,
        retry_timeout: float | None = None,
        at_most_once: bool = False,
        headers: Mapping[str, str] | None = None,
    ) -> Response:
        """Call until success, a permanent failure, or `retry_timeout`.

        A `retry_timeout` of 0 allows one attempt. With `at_most_once`, the call is not repeated
        after an unknown outcome.
        """
        deadline = time.monotonic() + (self.retry_timeout if retry_timeout is None else retry_timeout)
        timeout = attempt_timeout or self.request_timeout

        def send(broker: Broker, own_headers: Mapping[str, str]) -> Response:
            return self._send(broker, info, request, {**(headers or {}), **own_headers}, timeout)

        for failures in itertools.count(1):
            raise_if_canceled(cancel)
            try:
                response = self._attempt(send, timeout)
                break
            except MalachiError as error:
                error.outcome_unknown &= at_most_once
                delay = max(backoff(failures), error.retry_delay)
                if not error.temporary or error.outcome_unknown or time.monotonic() + delay >= deadline:
                    raise
            sleep(delay, cancel)
        if self._discovery and isinstance(response, GetRoutesResponse | GetCursorResponse) and response.servers:
            self._brokers.discover(list(response.servers))
        return response

    def fail_over(self) -> None:
        """Move to the next broker, after a failure inside a successful response."""
        self._brokers.fail_over(self._brokers.current)

    def _attempt(
        self, send: Callable[[Broker, Mapping[str, str]], Response], timeout: float, *, may_renew: bool = True
    ) -> Response:
        if self.closed:
            raise MalachiError(Code.FAILED_PRECONDITION, "the client is closed: create another")
        token = self._credential.get() if self._credential else None
        broker = self._brokers.current
        try:
            if not broker.checked:
                self._probe(broker, min(timeout, self.request_timeout / 2))
            headers = {_CLUSTER_HEADER: self._cluster} if self._cluster else {}
            if token:
                headers["authorization"] = f"Bearer {token}"
            with ResponseMetadata() as metadata:
                response = send(broker, headers)
        except MalachiError as error:
            if error.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED):
                self._brokers.fail_over(broker)
            if self._credential and token and error.code == Code.UNAUTHENTICATED:
                self._credential.discard(token)
                # A key can be rotated and revoked while a long poll waits.
                if may_renew and (error.reason == Reason.TOKEN_EXPIRED or self._credential.differs_from(token)):
                    return self._attempt(send, timeout, may_renew=False)
            raise
        self._cluster = self._cluster or metadata.headers.get(_CLUSTER_HEADER)
        return response

    def _probe(self, broker: Broker, timeout: float) -> None:
        """Check, without a credential, that a broker is up and belongs to this cluster.

        A dead broker then makes no outcome unknown, and a reassigned address never sees the
        credential.
        """
        with ResponseMetadata() as metadata:
            try:
                self._send(broker, _WHO_AM_I, WhoAmIRequest(), {}, timeout)
            except MalachiError as error:
                if error.temporary:  # older brokers have no WhoAmI
                    error.outcome_unknown = False
                    raise
        cluster = metadata.headers.get(_CLUSTER_HEADER)
        if not broker.discovered:
            self._cluster = self._cluster or cluster
        if cluster != self._cluster if cluster else broker.discovered and self._credential:
            message = f"{broker.url} belongs to cluster {cluster}, not {self._cluster}"
            raise MalachiError(Code.UNAVAILABLE, message, reason=Reason.WRONG_CLUSTER)
        broker.checked = True

    def _send(
        self,
        broker: Broker,
        info: MethodInfo[Request, Response],
        request: Request,
        headers: Mapping[str, str],
        timeout: float,
    ) -> Response:
        # The default, gzip, would cost most of the throughput.
        client = ConnectClientSync(broker.url, http_client=self._http, send_compression=None)
        timeout_ms = math.ceil(timeout * 1000)
        try:
            return client.execute_unary(request=request, method=info, headers=headers, timeout_ms=timeout_ms)
        except ConnectError as error:
            raise from_transport(error, broker.url) from error.__cause__

"""The error type, and the rules that say which errors are retried."""

import contextlib
import copy
import json
from base64 import b64decode
from collections.abc import Callable, Mapping
from http.client import responses
from numbers import Integral, Real
from types import UnionType

from connectrpc.code import Code

from .v1.common_pb import ErrorDetail, Reason
from .v1.produce_pb import ProduceError

_KNOWN_REASONS = frozenset(Reason)
_TEMPORARY_REASONS = {
    Reason.UNAVAILABLE,
    Reason.NO_QUORUM,
    Reason.STALE_ROUTE,
    Reason.OVERLOADED,
    Reason.DISK_FULL,
    Reason.STORAGE_FAILED,
    Reason.SHUTTING_DOWN,
    Reason.DEADLINE,
    Reason.RANGE_BLOCKED,
    Reason.WRONG_CLUSTER,
}
_TEMPORARY_CODES = {Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.ABORTED}
# These codes guarantee that the server did not apply the request.
_REJECTION_CODES = {
    Code.INVALID_ARGUMENT,
    Code.NOT_FOUND,
    Code.ALREADY_EXISTS,
    Code.PERMISSION_DENIED,
    Code.RESOURCE_EXHAUSTED,
    Code.FAILED_PRECONDITION,
    Code.OUT_OF_RANGE,
    Code.UNIMPLEMENTED,
    Code.UNAUTHENTICATED,
}

# For responses without a Connect error, such as those of a proxy.
_CODES_BY_STATUS = {
    400: Code.INTERNAL,
    401: Code.UNAUTHENTICATED,
    403: Code.PERMISSION_DENIED,
    404: Code.UNIMPLEMENTED,
    **dict.fromkeys((408, 429, *range(500, 600)), Code.UNAVAILABLE),
}


class MalachiError(Exception):
    """The error of every operation of this package. Match it by `reason`, not by its message.

    Attributes:
        code: The Connect status code.
        reason: The cause that the broker gave, or `UNSPECIFIED`.
        metadata: Context from the broker, such as `request_id`.
        retry_delay: The backoff in seconds that the broker recommends, or 0.
        outcome_unknown: The write may have been applied despite the error.
    """

    def __init__(
        self,
        code: Code,
        message: str,
        *,
        reason: Reason = Reason.UNSPECIFIED,
        metadata: Mapping[str, str] | None = None,
        retry_delay: float = 0,
        outcome_unknown: bool = False,
    ) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message
        self.reason = reason
        self.metadata = dict(metadata or {})
        self.retry_delay = retry_delay
        self.outcome_unknown = outcome_unknown

    def __str__(self) -> str:
        return f"{self.reason or self.code.value}: {self.message}{'; outcome unknown' if self.outcome_unknown else ''}"

    @property
    def temporary(self) -> bool:
        """Whether a retry may succeed. With `outcome_unknown`, it may apply a write twice."""
        if self.reason == Reason.UNSPECIFIED:
            return self.code in _TEMPORARY_CODES or self.retry_delay > 0
        if self.reason in _KNOWN_REASONS:
            return self.reason in _TEMPORARY_REASONS
        return self.retry_delay > 0  # a reason of a later version

    def with_outcome(self, *, unknown: bool) -> MalachiError:
        """Return this error with another `outcome_unknown`."""
        if unknown == self.outcome_unknown:
            return self
        other = copy.copy(self)
        other.outcome_unknown = unknown
        other.__cause__ = self.__cause__
        return other


class ConditionFailedError(MalachiError):
    """`produce_if` stored nothing, because the key's last record is not the expected one."""

    @property
    def last_id(self) -> str | None:
        """The ID of the key's last record, or None if there is none."""
        return self.metadata.get("last_id") or None

    @property
    def last_is_tombstone(self) -> bool:
        """Whether the key is deleted. Passing `last_id` writes it again."""
        return self.metadata.get("last_is_tombstone") == "true"


def invalid(message: str) -> MalachiError:
    return MalachiError(Code.INVALID_ARGUMENT, message, reason=Reason.INVALID_ARGUMENT)


def check_range(name: str, value: float, low: float, high: float) -> None:
    check_type(name, value, Real, "a number")
    if not low <= value <= high:
        raise invalid(f"{name} is {value}: use {low} to {high}")


def check_count(name: str, value: int, low: int, high: float = 2**31 - 1) -> None:
    check_type(name, value, Integral, "an integer")
    check_range(name, value, low, high)


def check_type(name: str, value: object, kind: type | UnionType, expected: str) -> None:
    if not isinstance(value, kind):
        raise invalid(f"{name} is of type {type(value).__name__}: use {expected}")


def check_callbacks(**callbacks: Callable[..., object] | None) -> None:
    for name, callback in callbacks.items():
        if callback is not None and not callable(callback):
            raise invalid(f"{name} is of type {type(callback).__name__}: use a function")


def canceled(*, outcome_unknown: bool = False) -> MalachiError:
    return MalachiError(Code.CANCELED, "the operation was canceled", outcome_unknown=outcome_unknown)


def from_response(status: int, body: bytes, server: str, *, is_404_final: bool) -> MalachiError:
    """Convert an HTTP response that is not a success."""
    code, message = _CODES_BY_STATUS.get(status, Code.UNKNOWN), responses.get(status, f"HTTP status {status}")
    if status == 404 and not is_404_final:  # a proxy without a backend, as while its brokers restart
        code = Code.UNAVAILABLE
    may_be_forwarded = status == 401  # a broker's has a Connect error
    with contextlib.suppress(ValueError, TypeError, LookupError, AttributeError, RecursionError):
        error = json.loads(body)
        if name := error.get("code"):
            code = next((code for code in Code if code.value == name), Code.UNAVAILABLE)
            may_be_forwarded = False
        message = str(error.get("message", message))
        for detail in error.get("details") or ():
            if detail["type"] == "malachi.v1.ErrorDetail":
                return _from_detail(code, message, ErrorDetail.from_binary(b64decode(detail["value"] + "===")))
    if status == 413:
        advice = "raise its limit, such as client_max_body_size in nginx, or send less at once"
        message = f"{server}: a proxy refused the request as too large (HTTP status 413): {advice}"
        return MalachiError(Code.RESOURCE_EXHAUSTED, message, reason=Reason.LIMIT_EXCEEDED)
    return MalachiError(code, f"{server}: {message}", outcome_unknown=may_be_forwarded or code not in _REJECTION_CODES)


def from_produce_error(error: ProduceError) -> MalachiError:
    """Convert the error of some records in a successful response."""
    code = next((code for code in Code if code.value == error.code), Code.UNKNOWN)
    return _from_detail(code, error.message, error.detail or ErrorDetail())


def _from_detail(code: Code, message: str, detail: ErrorDetail) -> MalachiError:
    return MalachiError(
        code,
        message,
        reason=detail.reason,
        metadata=detail.metadata,
        retry_delay=detail.retry_delay.to_seconds() if detail.retry_delay else 0,
        outcome_unknown=detail.outcome_unknown,
    )

"""The cache of a client's credential."""

import re
import time
from collections.abc import Awaitable, Callable
from typing import TypeAlias

from connectrpc.code import Code

from ._errors import MalachiError
from ._process import reset_after_fork
from ._runtime import Expired, NotAwaitedError, Runtime
from ._wait import Cancel

# Not a type statement, because programs may inspect this public alias at run time.
Credential: TypeAlias = str | Callable[[], str] | Callable[[], Awaitable[str]]  # noqa: UP040
"""An API key or token, or a function that returns one.

The function is called for the first request, and again after a broker has rejected its last result.
It runs on a thread of its own; `AsyncClient` also accepts a coroutine function. A call that exceeds
`request_timeout` is retried, and so is a failure once the function has worked. To decide otherwise,
raise a `MalachiError`: it is retried if it is temporary.
"""


class CredentialCache:
    """Caches a credential. Concurrent calls share one renewal."""

    def __init__(self, runtime: Runtime, source: Credential, timeout: float) -> None:
        self._runtime = runtime
        self._source = source
        self._timeout = timeout
        self._has_worked = False
        self._value: str | None = None
        reset_after_fork(self)

    def _reset(self) -> None:
        self._changed = self._runtime.monitor()
        self._loader: object = None  # identifies the call that is renewing the value

    async def get(self, cancel: Cancel | None) -> str:
        call = object()

        def claim() -> bool:
            self._loader = self._loader or call
            return self._loader is call

        if value := self._value:
            return value
        try:
            await self._changed.wait_until(claim, cancel)
            value = self._value = self._value or await self._load(cancel)
            return value
        finally:
            with self._changed.lock:
                if self._loader is call:
                    self._loader = None
                    self._changed.notify()

    def discard(self, rejected: str) -> None:
        """Forget a rejected value, unless it has been replaced already."""
        with self._changed.lock:
            if self._value == rejected:
                self._value = None

    async def differs_from(self, rejected: str, cancel: Cancel | None) -> bool:
        """Report whether there is another value to try."""
        try:
            return await self.get(cancel) != rejected
        except MalachiError:
            return False

    async def _load(self, cancel: Cancel | None) -> str:
        code = Code.UNAVAILABLE if self._has_worked else Code.UNAUTHENTICATED
        try:
            value = self._source if isinstance(self._source, str) else await self._call(self._source, code, cancel)
        except Expired:
            raise MalachiError(Code.DEADLINE_EXCEEDED, f"the credential function took over {self._timeout} s") from None
        # The error of an invalid header value could quote the secret.
        if not isinstance(value, str) or not re.fullmatch("[!-~]+", value.strip()):
            raise MalachiError(code, "the credential is not one word of ASCII: pass a key or a token")
        self._has_worked = True
        return value.strip()

    async def _call(self, source: Callable[[], object], code: Code, cancel: Cancel | None) -> object:
        # Outside the try statement, so that an exception of a signal handler is not converted.
        future = await self._runtime.offload(source, "malachi-credential", time.monotonic() + self._timeout, cancel)
        try:
            return await self._runtime.resolve(future.result(), self._timeout)
        except Expired, NotAwaitedError:
            raise
        except MalachiError as error:
            raise error.with_outcome(unknown=False) from error.__cause__
        except Exception as error:
            raise MalachiError(code, f"the credential function failed: {error!r}") from error

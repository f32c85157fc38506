"""The cache of a client's credential."""

import contextvars
import re
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TypeAlias

from connectrpc.code import Code

from ._errors import MalachiError

Credential: TypeAlias = str | Callable[[], str]
"""An API key or token, or a function that returns one.

The function is called for the first request, and again after a broker has rejected its last result.
It runs on a thread of its own. A call that exceeds `request_timeout` is retried, and so is a
failure once the function has worked. To decide otherwise, raise a `MalachiError`: it is retried if
it is temporary.
"""


class CredentialCache:
    """Caches a credential. Concurrent calls share one renewal."""

    def __init__(self, source: Credential, timeout: float) -> None:
        self._source = source
        self._timeout = timeout
        self._has_worked = False
        self._lock = threading.Lock()
        self._value: str | None = None

    def get(self) -> str:
        with self._lock:
            if self._value is None:
                self._value = self._load()
            return self._value

    def discard(self, rejected: str) -> None:
        """Forget a rejected value, unless it has been replaced already."""
        with self._lock:
            if self._value == rejected:
                self._value = None

    def differs_from(self, rejected: str) -> bool:
        """Report whether there is another value to try."""
        try:
            return self.get() != rejected
        except MalachiError:
            return False

    def _load(self) -> str:
        code = Code.UNAVAILABLE if self._has_worked else Code.UNAUTHENTICATED
        try:
            value = (self._source if isinstance(self._source, str) else self._call(self._source)).strip()
        except MalachiError as error:
            raise error.with_outcome(unknown=False) from error.__cause__
        except Exception as error:
            raise MalachiError(code, f"the credential function failed: {error!r}") from error
        # The error of an invalid header value could quote the secret.
        if not re.fullmatch("[!-~]+", value):
            raise MalachiError(code, "the credential is not one word of ASCII: pass a key or a token")
        self._has_worked = True
        return value

    def _call(self, source: Callable[[], str]) -> str:
        result: Future[str] = Future()

        def run() -> None:
            try:
                result.set_result(source())
            except BaseException as error:
                result.set_exception(error)

        context = contextvars.copy_context()
        threading.Thread(target=context.run, args=(run,), name="malachi-credential", daemon=True).start()
        if not wait([result], self._timeout).done:
            raise MalachiError(Code.DEADLINE_EXCEEDED, f"the credential function took over {self._timeout} s")
        return result.result()

"""The cache of a client's credential."""

import re
import threading
from collections.abc import Callable
from typing import TypeAlias

from connectrpc.code import Code

from ._errors import MalachiError

Credential: TypeAlias = str | Callable[[], str]
"""An API key or token, or a function that returns one.

The function is called for the first request, and again after a broker has rejected its last result.
"""


class CredentialCache:
    """Caches a credential. Concurrent calls share one renewal."""

    def __init__(self, source: Credential) -> None:
        self._source = source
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

    def _load(self) -> str:
        try:
            value = (self._source if isinstance(self._source, str) else self._source()).strip()
        except Exception as error:
            raise MalachiError(Code.UNAUTHENTICATED, f"the credential function failed: {error!r}") from error
        # The error of an invalid header value could quote the secret.
        if not re.fullmatch("[!-~]+", value):
            raise MalachiError(Code.UNAUTHENTICATED, "the credential is not one word of ASCII: pass a key or a token")
        return value

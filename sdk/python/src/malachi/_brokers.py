"""The addresses of a cluster, and the choice between them."""

import math
import re
import secrets
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from ._errors import check_type, invalid
from ._process import reset_after_fork

_MAX_DISCOVERED = 256
# How long a recommendation of a broker is ignored after that broker has failed.
_FAILOVER_HOLD_SECONDS = 60


@dataclass(eq=False)
class Broker:
    url: str
    # A broker advertised this address. The application did not name it.
    discovered: bool
    # It has responded for the right cluster, and not failed since. Otherwise it is probed first.
    checked: bool = False
    failed_at: float = -math.inf


@dataclass
class Affinity:
    """The broker that a consumer's calls use while it works."""

    broker: Broker | None = None
    moving: bool = False


class Brokers:
    """The configured brokers, then the discovered ones. Calls stay with one until it fails."""

    def __init__(self, servers: Sequence[str], *, has_secret: bool) -> None:
        """With `has_secret`, plain HTTP is allowed only on loopback."""
        self._has_secret = has_secret
        reset_after_fork(self)
        self._configured: list[Broker] = []
        self._discovered: list[Broker] = []
        for server in servers:
            check_type("an element of servers", server, str, "a URL")
            if not (url := _normalize(server)):
                raise invalid(f"servers has {server!r}: use a URL such as https://broker1:4040")
            if self._exposes_secret(url):
                fix = "use https, or allow_insecure_credential"
                raise invalid(f"servers has {url!r}, which would expose the credential: {fix}")
            self._configured.append(Broker(url, discovered=False, checked=len(servers) == 1))
        if not self._configured:
            raise invalid("servers is empty: give the URL of at least one broker")
        self.current = self._configured[0]

    def _reset(self) -> None:
        self._lock = threading.Lock()

    def fail_over(self, failed: Broker) -> None:
        """Move on to the next broker, unless a concurrent call has done so."""
        with self._lock:
            failed.checked = False
            failed.failed_at = time.monotonic()
            if failed is self.current:
                known = self._configured + self._discovered
                self.current = known[(known.index(failed) + 1) % len(known) if failed in known else 0]

    def follow(self, source: Broker, server: str) -> None:
        """Move to a known broker that `source` recommends, unless another call has moved on."""
        with self._lock:
            if source is self.current:
                self.current = self.choose(server) or source

    def choose(self, server: str | None) -> Broker | None:
        """Return the known broker at an address, or a random one, unless it has failed recently."""
        limit = time.monotonic() - _FAILOVER_HOLD_SECONDS
        known = [broker for broker in self._configured + self._discovered if broker.failed_at < limit]
        if server is None:  # applications often seed `random` alike in every process
            return secrets.choice(known) if known else None
        url = _normalize(server)
        return next((broker for broker in known if broker.url == url), None)

    def add(self, server: str) -> None:
        """Add one discovered broker."""
        known = [broker.url for broker in self._discovered]
        if _normalize(server) not in known:
            self.discover([*known, server])

    def discover(self, servers: Sequence[str]) -> None:
        """Replace the discovered brokers. A client that uses TLS never adds a plaintext address."""
        configured = {broker.url for broker in self._configured}
        secure = any(url.startswith("https:") for url in configured)
        with self._lock:
            known = {broker.url: broker for broker in self._discovered}
            self._discovered = [
                known.get(url) or Broker(url, discovered=True)
                for url in map(_normalize, servers[:_MAX_DISCOVERED])
                if url and url not in configured
                if not (secure and url.startswith("http:")) and not self._exposes_secret(url)
            ]

    def _exposes_secret(self, url: str) -> bool:
        parts = urlsplit(url)
        return self._has_secret and parts.scheme == "http" and not is_loopback(parts.hostname or "")


def is_loopback(host: str) -> bool:
    return bool(re.fullmatch(r"localhost|127(\.\d+){3}|::1", host))


def _normalize(server: str) -> str | None:
    try:
        parts = urlsplit(server)
        valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0 and "@" not in parts.netloc
        (parts.hostname or "").encode("idna")
    except ValueError:
        return None
    return (
        f"{parts.scheme}://{parts.netloc}{parts.path.rstrip('/')}"
        if valid and not re.search(r"[\x00- ]", parts.netloc)
        else None
    )

"""The choice of a proxy from the environment."""

import contextlib
from collections.abc import Mapping
from ipaddress import ip_address, ip_network
from urllib.parse import SplitResult, urlsplit

from ._brokers import is_loopback
from ._errors import invalid
from ._socks import SOCKS_SCHEMES


def find_proxy(url: SplitResult, proxies: Mapping[str, str]) -> SplitResult | None:
    """`proxies` has the variables without `_proxy`. Loopback is never proxied."""
    setting = proxies.get(url.scheme) or proxies.get("all")
    if not setting or is_loopback(url.hostname or ""):
        return None
    if any(_matches(url, entry.strip().lower()) for entry in proxies.get("no", "").split(",")):
        return None
    with contextlib.suppress(ValueError):
        proxy = urlsplit(setting if "://" in setting else f"http://{setting}")
        if proxy.scheme in ("http", "https", *SOCKS_SCHEMES) and proxy.hostname and proxy.port != 0:
            return proxy
    # The setting may contain a password, so the error does not quote it.
    raise invalid(f"the proxy for {url.scheme} is not an HTTP or SOCKS URL: change it, or add the broker to no_proxy")


def _matches(url: SplitResult, entry: str) -> bool:
    host = url.hostname or ""
    with contextlib.suppress(ValueError):
        return ip_address(host) in ip_network(entry, strict=False)
    domain = entry.lstrip("*.")
    return entry in ("*", url.netloc.lower()) or (bool(domain) and f".{host}".endswith(f".{domain}"))

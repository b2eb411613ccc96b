"""Protects the API from cross-site requests and DNS rebinding, even when it needs no API key.

Browsers let any page send form posts and open WebSockets to any address. A page can also point its
own host name at this machine (DNS rebinding), so that the browser treats the API as the page's
origin. A node that listens on loopback therefore accepts only its own host names.
"""

import ipaddress
from functools import lru_cache
from urllib.parse import urlsplit

from aiohttp import web

from cluster.api.http.forwarding import FORWARDED_BY
from cluster.services.base.errors import ProblemError
from cluster.settings import Settings
from cluster.settings.addresses import is_loopback

SAFE_METHODS = frozenset(("GET", "HEAD", "OPTIONS"))
# Nobody can register these domains. Containers reach their host as host.docker.internal.
RESERVED_DOMAINS = (".localhost", ".internal")


class OriginChecker:
    """Checks the Origin and Host headers of requests."""

    def __init__(self, settings: Settings) -> None:
        self._names = (_hostname(settings.advertise_http), _hostname(settings.http))
        self._is_loopback = is_loopback(settings.http)

    def accepts_host(self, host: str) -> bool:
        """Returns whether this node accepts `host` as a Host header."""
        return not self._is_loopback or _is_safe_host(host, self._names)

    def check(self, request: web.Request) -> None:
        """Raises cross_origin if the request has a foreign Host or comes from another site."""
        host = request.headers.get("Host")
        if host is not None and not self.accepts_host(host):
            raise ProblemError(
                "cross_origin",
                f"this node is not called {host:.200}, which is the request's Host header: use the "
                "node's IP address or localhost, or put that name in the setting advertise_http",
            )
        origin = request.headers.get("Origin")
        if _is_cross_site(request, origin):
            source = f"pages of {origin:.200}" if origin is not None else "other pages"
            raise ProblemError(
                "cross_origin",
                f"cross-origin requests are refused: this API does not serve {source}",
            )


def _is_cross_site(request: web.Request, origin: str | None) -> bool:
    if request.method in SAFE_METHODS and "Upgrade" not in request.headers:
        return False
    # A page cannot forge this header, and a proxy does not change its meaning.
    site = request.headers.get("Sec-Fetch-Site")
    if site is not None:
        return site not in ("same-origin", "none")
    # A forwarded request was checked by the first node, and has a different Host.
    return (
        origin is not None
        and urlsplit(origin).netloc != request.host
        and FORWARDED_BY not in request.headers
    )


def scheme_of(request: web.Request) -> str:
    """Returns the scheme that the client used, which is the first in X-Forwarded-Proto."""
    forwarded = request.headers.get("X-Forwarded-Proto", "").partition(",")[0].strip().lower()
    return forwarded if forwarded in ("http", "https") else request.scheme


@lru_cache(maxsize=256)
def _is_safe_host(host: str, names: tuple[str, ...]) -> bool:
    """Returns whether `host` is safe from DNS rebinding: one of the node's `names`, an IP address,
    a name without a dot, or a reserved domain."""
    name = _hostname(host)
    if name in names or "." not in name or name.endswith(RESERVED_DOMAINS):
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _hostname(address: str) -> str:
    """Returns the host in `host:port`."""
    try:
        return urlsplit(f"//{address}").hostname or ""
    except ValueError:
        return ""

"""Chooses a proxy from HTTP_PROXY, HTTPS_PROXY and NO_PROXY, in upper or lower case. Loopback
addresses never use a proxy."""

from __future__ import annotations

import logging
from ipaddress import ip_address
from urllib.request import getproxies_environment, proxy_bypass

from yarl import URL

from .allowed_ip_rules import literal

logger = logging.getLogger("quorate.wire.outgoing")


class Proxies:
    def __init__(self) -> None:
        self._by_scheme: dict[str, URL] = {}
        for scheme, text in getproxies_environment().items():
            if scheme not in ("http", "https"):
                continue
            proxy = URL(text if "://" in text else f"http://{text}")
            if proxy.scheme in ("http", "https") and proxy.host:
                self._by_scheme[scheme] = proxy
            else:
                logger.warning(
                    "%s_PROXY is ignored: it has to look like http://proxy:3128", scheme.upper()
                )

    def of(self, url: URL) -> URL | None:
        """Returns the proxy for `url`, or None for a direct connection."""
        proxy = self._by_scheme.get(url.scheme)
        host = url.host or ""
        if proxy is None or _is_here(host) or proxy_bypass(f"{host}:{url.port}"):
            return None
        return proxy


def _is_here(host: str) -> bool:
    if host == "localhost" or host.endswith(".localhost"):
        return True
    address = literal(host)
    return address is not None and ip_address(address).is_loopback

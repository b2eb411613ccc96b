"""The HTTP client for all requests to user-supplied URLs, such as `http` jobs and notifications.

It guards against SSRF by checking the IP address of every connection, including after redirects and
DNS changes. It uses the environment's proxies, and limits time and response size. It imports
neither the client nor the server.

`Outgoing` sends requests under `AddressRules` and returns an `Answer`. After `NotAnswered` a retry
may succeed; after `NotAllowed` it cannot.
"""

import logging
import socket
from collections.abc import Mapping
from contextvars import ContextVar
from ipaddress import ip_address
from typing import Any, NamedTuple
from urllib.request import getproxies_environment, proxy_bypass

import aiohttp
from aiohttp.abc import AbstractResolver
from aiohttp.http_exceptions import ContentEncodingError
from yarl import URL

from .allowed_ip_rules import AddressRules, parse_ip_literal, verbatim_url

CONNECT_SECONDS = 30.0
BODY_BYTES_MAX = 1 << 20

# The addresses that were blocked for the current connection. None if it goes to a proxy.
_REFUSED: ContextVar[list[str] | None] = ContextVar("quorate_refused", default=None)

logger = logging.getLogger("quorate.wire.outgoing")  # Named after the public import path.


class NotAnswered(Exception):
    """The request got no response. A retry may succeed."""


class NotReadable(NotAnswered):
    """The server received the request, but its response was malformed."""


class NotAllowed(Exception):
    """The request is invalid or its destination is forbidden. A retry cannot succeed."""


class AddressNotAllowed(NotAllowed):
    """The destination has no address that the `AddressRules` allow."""


class Answer(NamedTuple):
    """An HTTP response. `is_cut` is true if the body was truncated to the size limit."""

    status: int
    headers: Mapping[str, str]
    content_type: str
    body: bytes
    is_cut: bool
    charset: str  # As the response declares it.
    redirects: tuple[tuple[int, str], ...] = ()  # The status and `Location` of each one followed.


class Outgoing:
    """Sends HTTP requests under `AddressRules`. It stores no cookies, because callers share it."""

    def __init__(
        self, rules: AddressRules | None = None, *, resolver: AbstractResolver | None = None
    ) -> None:
        self._rules = rules or AddressRules()
        self._resolver = resolver
        self._proxies = Proxies()
        self._session: aiohttp.ClientSession | None = None

    async def send(
        self,
        method: str,
        url: str,
        *,
        data: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        seconds: float | None = None,
        bytes_max: int = BODY_BYTES_MAX,
        follows: bool = True,
    ) -> Answer:
        """Sends a request. `seconds` is the total timeout, if any, and `follows` enables redirects.

        Raises NotAnswered or NotAllowed, whose messages leave out the URL.
        """
        timeout = aiohttp.ClientTimeout(total=seconds, sock_connect=CONNECT_SECONDS)
        try:
            async with self._get_session().request(
                method,
                verbatim_url(url),
                data=data,
                headers=headers,
                timeout=timeout,
                allow_redirects=follows,
                skip_auto_headers=None if data else ("Content-Type",),
            ) as response:
                body = await _read_body(response, bytes_max)
                return Answer(
                    status=response.status,
                    headers=response.headers,
                    content_type=response.content_type,
                    body=body[:bytes_max],
                    is_cut=len(body) > bytes_max,
                    charset=response.charset or "utf-8",
                    redirects=tuple(
                        (each.status, each.headers.get("Location", ""))
                        for each in response.history
                        if each is not response
                    ),
                )
        except aiohttp.TooManyRedirects as error:
            raise NotAllowed(
                f"the request was redirected too often ({len(error.history)} redirects)"
            ) from error
        except (aiohttp.InvalidURL, aiohttp.NonHttpUrlClientError) as error:
            # These errors contain the URL, or part of a password.
            raise NotAllowed("the request has an invalid URL") from error
        except ValueError as error:
            raise NotAllowed(f"the request is not valid: {error}") from error
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            error_class = NotReadable if _is_response_error(error) else NotAnswered
            raise error_class(_describe(error)) from error

    async def close(self) -> None:
        """Closes the session. The next `send` opens a new one."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    def _get_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            connector = aiohttp.TCPConnector(
                limit=0, resolver=self._resolver, socket_factory=self._socket
            )
            self._session = aiohttp.ClientSession(
                cookie_jar=aiohttp.DummyCookieJar(),
                connector=connector,
                trace_configs=[_redirect_guard()],
                middlewares=(self._apply_rules,),
            )
        return self._session

    async def _apply_rules(
        self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """Applies the proxy and address rules to the request and each redirect, as middleware."""
        proxy = self._proxies.of(request.url)
        if proxy is not None:
            address = parse_ip_literal(request.url.host or "")  # The proxy resolves host names.
            if address is not None and not self._rules.allow(address):
                raise self._not_allowed(request)
            request.update_proxy(proxy, None, None)
        refused: list[str] | None = [] if proxy is None else None
        token = _REFUSED.set(refused)
        try:
            return await handler(request)
        except OSError as error:
            if refused:
                raise self._not_allowed(request) from error
            raise
        finally:
            _REFUSED.reset(token)

    def _not_allowed(self, request: aiohttp.ClientRequest) -> NotAllowed:
        return AddressNotAllowed(
            f"the request goes to {request.url.host}, which does not resolve to an allowed "
            f"address; the allowed addresses are: {self._rules}"
        )

    def _socket(self, address_info: aiohttp.AddrInfoType) -> socket.socket:
        """Checks an address and creates its socket. This also covers IP literals, which bypass the
        resolver."""
        family, kind, protocol, _, socket_address = address_info
        refused, address = _REFUSED.get(), str(socket_address[0])
        if refused is not None and not self._rules.allow(address):
            refused.append(address)
            raise PermissionError(
                f"{address} is not among the allowed addresses for outgoing requests"
            )
        return socket.socket(family, kind, protocol)


async def _read_body(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """Reads at most `bytes_max + 1` bytes of the body, and drops the connection if there is
    more."""
    body = bytearray()
    async for chunk in response.content.iter_any():
        body += chunk
        if len(body) > bytes_max:
            response.close()
            break
    return bytes(body[: bytes_max + 1])


def _describe(error: Exception) -> str:
    """Describes an error without its URL, which may be a secret."""
    text = error.message if isinstance(error, aiohttp.ClientResponseError) else str(error)
    return " ".join(text.split()) or type(error).__name__


def _is_response_error(error: Exception) -> bool:
    """Returns whether the error is about a received response instead of the network."""
    if isinstance(error, aiohttp.ClientPayloadError):  # The body is truncated or wrongly encoded.
        return isinstance(error.__cause__, ContentEncodingError)
    is_response = isinstance(error, aiohttp.ClientResponseError)
    return is_response and not isinstance(error, aiohttp.ClientHttpProxyError)


def _redirect_guard() -> aiohttp.TraceConfig:
    """Returns a hook that refuses 301 and 302 for methods other than GET and HEAD, which clients
    may turn into a GET (RFC 9110 15.4.2). 307 and 308 keep the method and are followed."""

    async def refuse(
        session: Any, context: Any, redirect: aiohttp.TraceRequestRedirectParams
    ) -> None:
        response, method = redirect.response, redirect.method.upper()
        if response.status in (301, 302) and method not in ("GET", "HEAD"):
            location = response.headers.get("Location", "nowhere")
            raise NotAllowed(
                f"the request was redirected with status {response.status}, which is followed only "
                f"for GET and HEAD: send it to {location}"
            )

    trace = aiohttp.TraceConfig()
    trace.on_request_redirect.append(refuse)
    return trace


class Proxies:
    """Chooses a proxy from HTTP_PROXY, HTTPS_PROXY and NO_PROXY, in upper or lower case.
    Loopback addresses never use a proxy."""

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
        if proxy is None or _is_loopback(host) or proxy_bypass(f"{host}:{url.port}"):
            return None
        return proxy


def _is_loopback(host: str) -> bool:
    if host == "localhost" or host.endswith(".localhost"):
        return True
    address = parse_ip_literal(host)
    return address is not None and ip_address(address).is_loopback


__all__ = [
    "AddressNotAllowed",
    "AddressRules",
    "Answer",
    "NotAllowed",
    "NotAnswered",
    "NotReadable",
    "Outgoing",
]

"""HTTP/1.1 for the SDK, without I/O: encodes requests and parses responses.

The blocking connections and the asyncio connections both use this module. It covers what nodes and
reverse proxies send, and raises ValueError for anything else.
"""

import base64
import contextlib
import json
import re
import zlib
from collections.abc import Mapping
from functools import lru_cache
from typing import Any
from urllib.parse import quote, urlencode

import msgspec
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from ...errors import QuorateError
from .credentials import KEY_HEADER

HEAD_BYTES_MAX = 64 << 10
HEAD_END = b"\r\n\r\n"
INDEX_FIELD = b"\r\nX-Quorate-Index: "
IDLE_SECONDS = 15.0  # A firewall or a load balancer may forget a connection that is idle longer.
REDIRECTS = frozenset({301, 302, 303, 307, 308})
USER_AGENT = "quorate"

_decode_json = msgspec.json.Decoder().decode
_fields_in = re.compile(r"\r\n([^:\r]+):[ \t]*([^\r]*)").findall
_status_line = re.compile(r"HTTP/1\.([01]) ([1-5][0-9][0-9])").match
_needs_quoting = re.compile(r"[^A-Za-z0-9/%?&=:@+,._~-]").search
_is_number = re.compile(r"[0-9.]+").fullmatch
_is_chunk_size = re.compile(rb"[0-9A-Fa-f]{1,15}").fullmatch


class AnswerLostError(Exception):
    """The connection broke after the request may have been received."""


class NotConnectedError(Exception):
    """No connection could be opened, so nothing was sent."""


class Timeout(msgspec.Struct, frozen=True):
    """The timeouts, in seconds, for a whole request and for opening its connection."""

    total: float
    connect: float


class Response(msgspec.Struct, frozen=True):
    """A complete response. `is_repeated` is true if an earlier try may have been applied."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    is_repeated: bool = False

    def json(self) -> Any:
        """Parses the body as JSON. Raises QuorateError if it is not JSON."""
        if not self.body:
            return None
        try:
            return _decode_json(self.body)
        except msgspec.DecodeError as error:
            with contextlib.suppress(ValueError, RecursionError):
                return json.loads(self.body)  # knows numbers beyond a double, e.g. 1e999
            raise QuorateError(f"the node's answer is not JSON: {error}") from error


class Origin:
    """A node's base URL, with the parts that every request to it repeats."""

    __slots__ = (
        "_fields",
        "_key_header_prefix",
        "_prefix",
        "host",
        "host_and_port",
        "is_tls",
        "port",
    )

    def __init__(self, node: str) -> None:
        url = URL(node)
        self.is_tls = url.scheme in ("https", "wss")
        self.host = url.raw_host or ""
        self.port = url.port or 80
        self.host_and_port = self.host, self.port
        self._prefix = url.raw_path.rstrip("/")
        # Some firewalls refuse a request without Accept and User-Agent.
        self._fields = (
            f" HTTP/1.1\r\nHost: {url.host_port_subcomponent}\r\n"
            f"Accept: */*\r\nUser-Agent: {USER_AGENT}\r\n"
        )
        self._key_header_prefix = "Authorization: Bearer "
        if url.raw_user is not None or url.raw_password is not None:
            # The password is for a proxy, so the API key needs another header.
            basic_credentials = f"{url.user or ''}:{url.password or ''}".encode("latin-1")
            self._fields += (
                f"Authorization: Basic {base64.b64encode(basic_credentials).decode()}\r\n"
            )
            self._key_header_prefix = f"{KEY_HEADER}: "

    def request(
        self, method: str, target: str, head: Mapping[str, str], key: str | None, body: bytes | None
    ) -> bytes:
        """Encodes a request. Raises ValueError for a header with a line break."""
        header_lines = ""
        for name, value in head.items():
            if "\n" in value or "\r" in value:
                raise ValueError(f"The HTTP header {name} must not contain a line break.")
            header_lines += f"{name}: {value}\r\n"
        if key is not None:
            key_prefix = f"{KEY_HEADER}: " if "Authorization" in head else self._key_header_prefix
            header_lines += f"{key_prefix}{key}\r\n"
        start = f"{method} {self._prefix}{target}{self._fields}{header_lines}"
        if body is not None:
            return f"{start}Content-Length: {len(body)}\r\n\r\n".encode() + body
        return (f"{start}\r\n" if method == "GET" else f"{start}Content-Length: 0\r\n\r\n").encode()


origin_of = lru_cache(maxsize=256)(Origin)


@lru_cache(maxsize=64)
def _quoted(path: str) -> str:
    return quote(path, safe="/%?&=:@+,") if _needs_quoting(path) else path


def target_of(path: str, query: Mapping[str, Any]) -> str:
    """Returns the path and query string of a request."""
    path = _quoted(path)
    if not query:
        return path
    if len(query) == 1 and "?" not in path and _is_number(str(wait := query.get("wait"))):
        return f"{path}?wait={wait}"  # Every `result()` sends this, and urlencode is slow.
    return f"{path}{'&' if '?' in path else '?'}{urlencode(query, doseq=True)}"


def require_same_method(method: str, status: int, location: str) -> None:
    """Refuses a redirect that would turn a write into a GET, whose answer looks like success."""
    if (status == 303 and method != "GET") or (status in (301, 302) and method == "POST"):
        address = location.partition("?")[0].partition("/v1/")[0] or location
        raise QuorateError(
            f"the request was redirected to {address[:200]} with status {status}, which would "
            f"turn {method} into GET. The redirect was not followed: configure that address if it "
            "is the cluster's",
            code="redirected",
            status=status,
        )


class _Head(msgspec.Struct, frozen=True):
    """The status line and the headers of a response. Equal responses share one."""

    status: int
    headers: Mapping[str, str]
    length: int | None  # None: the body is chunked, or ends with the connection.
    is_chunked: bool
    keeps_connection: bool
    encoding: str | None


@lru_cache(maxsize=32)
def _parse_head(encoded: bytes) -> _Head | None:
    """Returns None for an interim response, such as 103 Early Hints. Raises ValueError."""
    text = encoded.decode("latin-1")
    line = _status_line(text)
    if line is None:
        raise ValueError(f"the response is not HTTP/1.1: {text[:60]!r}")
    status = int(line[2])
    if status < 200:
        return None
    headers = CIMultiDictProxy(CIMultiDict(_fields_in(text)))
    length = None
    is_chunked = False
    if status in (204, 304):
        length = 0
    elif "Transfer-Encoding" in headers:
        if headers["Transfer-Encoding"].strip().lower() != "chunked":
            raise ValueError("the response has an unknown Transfer-Encoding")
        is_chunked = True
    elif "Content-Length" in headers:
        digits, *others = headers.getall("Content-Length")
        if others or not digits.rstrip().isdecimal():
            raise ValueError("the response has an invalid Content-Length")
        length = int(digits)
    keeps_connection = line[1] != "0" and "close" not in headers.get("Connection", "").lower()
    encoding = headers.get("Content-Encoding")
    return _Head(status, headers, length, is_chunked, keeps_connection, encoding)


class ResponseParser:
    """Parses the responses of one connection, which has one request in progress at a time.

    Within one second, a node's responses to submissions have equal heads, except for the node's log
    index. The SDK has no use for that header. The parser drops it, and parses equal heads once.
    """

    __slots__ = ("_body", "_chunks", "_head", "_partial_head", "is_reusable")

    def __init__(self) -> None:
        self.is_reusable = True  # Whether the connection can carry another request.
        self._partial_head = b""
        self._head: _Head | None = None  # It is set while the body is incomplete.
        self._body = bytearray()
        self._chunks: list[bytearray] = []

    def feed(self, data: bytes) -> Response | None:
        """Returns the response once it is complete. Empty `data` means the end of the connection.

        Raises ValueError for a response that is malformed or cut off."""
        if not data:
            return self._end_with_connection()
        head = self._head
        if head is None:
            while head is None:
                text, end, data = (self._partial_head + data).partition(HEAD_END)
                if not end or len(text) >= HEAD_BYTES_MAX:
                    self._keep_partial_head(text)
                    return None
                self._partial_head = b""
                before_index, _, rest = text.partition(INDEX_FIELD)
                head = _parse_head(before_index + rest.lstrip(b"0123456789"))
            if not head.keeps_connection:
                self.is_reusable = False
            if len(data) == head.length:
                return _response(head, data)
            self._head = head
        self._body += data
        if head.is_chunked:
            return self._read_chunks(head)
        if head.length is None or len(self._body) < head.length:
            return None
        return self._finish(head, head.length, bytes(self._body[: head.length]))

    def _keep_partial_head(self, text: bytes) -> None:
        if len(text) >= HEAD_BYTES_MAX or not b"HTTP/".startswith(text[:5]):
            raise ValueError("the response is not HTTP, or its headers are too long")
        self._partial_head = text

    def _end_with_connection(self) -> Response:
        self.is_reusable = False
        head = self._head
        if head is None or head.length is not None or head.is_chunked:
            raise ValueError("the connection was closed before the response was complete")
        return self._finish(head, len(self._body), bytes(self._body))

    def _read_chunks(self, head: _Head) -> Response | None:
        buffer = self._body
        while (end := buffer.find(b"\r\n", 0, HEAD_BYTES_MAX)) >= 0:
            digits = buffer[:end].partition(b";")[0].strip()
            if not _is_chunk_size(digits):
                raise ValueError("the response has an invalid HTTP chunk size")
            size = int(digits, 16)
            if size == 0:
                end = buffer.find(HEAD_END, end)  # Trailers may come first.
                return None if end < 0 else self._finish(head, end + 4, b"".join(self._chunks))
            stop = end + 2 + size
            if len(buffer) < stop + 2:
                return None
            self._chunks.append(buffer[end + 2 : stop])
            del buffer[: stop + 2]
        if len(buffer) >= HEAD_BYTES_MAX:
            raise ValueError("the response has an HTTP chunk header that is too long")
        return None

    def _finish(self, head: _Head, consumed_bytes: int, body: bytes) -> Response:
        if len(self._body) > consumed_bytes:
            self.is_reusable = False  # Nothing was asked for that could follow.
        self._head = None
        self._body.clear()
        self._chunks.clear()
        return _response(head, body)


def _response(head: _Head, body: bytes) -> Response:
    if head.encoding is not None and body:
        body = _decompressed(body, head.encoding.strip().lower())
    return Response(head.status, head.headers, body)


def _decompressed(body: bytes, encoding: str) -> bytes:
    """Decompresses a body. Requests do not ask for compression, but a proxy may apply it anyway."""
    if encoding == "identity":
        return body
    try:
        return zlib.decompress(body, zlib.MAX_WBITS | 32)  # Detects gzip and deflate.
    except zlib.error:
        raise ValueError(f"the response in Content-Encoding {encoding} cannot be read") from None

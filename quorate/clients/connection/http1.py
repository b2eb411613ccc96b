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
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

import msgspec
from multidict import CIMultiDict
from yarl import URL

from ...errors import QuorateError
from .credentials import KEY_HEADER

HEAD_BYTES_MAX = 64 << 10
HEAD_END = b"\r\n\r\n"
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


class Response(NamedTuple):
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


def target_of(path: str, query: Mapping[str, Any]) -> str:
    """Returns the path and query string of a request."""
    if _needs_quoting(path):
        path = quote(path, safe="/%?&=:@+,")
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


class ResponseParser:
    """Parses the responses of one connection, which has one request in progress at a time."""

    __slots__ = ("_buffer", "_chunks", "_headers", "_length", "_status", "is_reusable")
    _headers: CIMultiDict[str]

    def __init__(self) -> None:
        self.is_reusable = True  # Whether the connection can carry another request.
        self._buffer = bytearray()
        self._status = 0  # 0 until the head is complete.
        self._length: int | None = None  # None: the body is chunked, or ends with the connection.
        self._chunks: list[bytearray] | None = None

    def feed(self, data: bytes) -> Response | None:
        """Returns the response once it is complete. Empty `data` means the end of the connection.

        Raises ValueError for a response that is malformed or cut off."""
        buffer = self._buffer
        if not data:
            self.is_reusable = False
            if not self._status or self._length is not None or self._chunks is not None:
                raise ValueError("the connection was closed before the response was complete")
            return self._finish(len(buffer), bytes(buffer))
        buffer += data
        while not self._status:
            end = buffer.find(HEAD_END, 0, HEAD_BYTES_MAX)
            if end < 0:
                if len(buffer) >= HEAD_BYTES_MAX or not b"HTTP/".startswith(buffer[:5]):
                    raise ValueError("the response is not HTTP, or its headers are too long")
                return None
            self._read_head(buffer[:end].decode("latin-1"))
            del buffer[: end + 4]
        length = self._length
        if length is None:
            return None if self._chunks is None else self._read_chunks(self._chunks)
        return None if len(buffer) < length else self._finish(length, bytes(buffer[:length]))

    def _read_head(self, head: str) -> None:
        line = _status_line(head)
        if line is None:
            raise ValueError(f"the response is not HTTP/1.1: {head[:60]!r}")
        status = int(line[2])
        if status < 200:
            return  # An interim response, such as 103 Early Hints. The final one follows.
        self._status = status
        headers = self._headers = CIMultiDict(_fields_in(head))
        if line[1] == "0" or "close" in headers.get("Connection", "").lower():
            self.is_reusable = False
        if status in (204, 304):
            self._length = 0
        elif "Transfer-Encoding" in headers:
            if headers["Transfer-Encoding"].strip().lower() != "chunked":
                raise ValueError("the response has an unknown Transfer-Encoding")
            self._length, self._chunks = None, []
        elif "Content-Length" in headers:
            text, *others = headers.getall("Content-Length")
            if others or not text.rstrip().isdecimal():
                raise ValueError("the response has an invalid Content-Length")
            self._length = int(text)
        else:
            self._length = None

    def _read_chunks(self, chunks: list[bytearray]) -> Response | None:
        buffer = self._buffer
        while (end := buffer.find(b"\r\n", 0, HEAD_BYTES_MAX)) >= 0:
            digits = buffer[:end].partition(b";")[0].strip()
            if not _is_chunk_size(digits):
                raise ValueError("the response has an invalid HTTP chunk size")
            size = int(digits, 16)
            if size == 0:
                end = buffer.find(HEAD_END, end)  # Trailers may come first.
                return None if end < 0 else self._finish(end + 4, b"".join(chunks))
            stop = end + 2 + size
            if len(buffer) < stop + 2:
                return None
            chunks.append(buffer[end + 2 : stop])
            del buffer[: stop + 2]
        if len(buffer) >= HEAD_BYTES_MAX:
            raise ValueError("the response has an HTTP chunk header that is too long")
        return None

    def _finish(self, consumed_bytes: int, body: bytes) -> Response:
        if len(self._buffer) > consumed_bytes:
            self.is_reusable = False  # Nothing was asked for that could follow.
        self._buffer.clear()
        status, self._status, self._chunks = self._status, 0, None
        if "Content-Encoding" in self._headers and body:
            body = _decompressed(body, self._headers["Content-Encoding"].strip().lower())
        return Response(status, self._headers, body)


def _decompressed(body: bytes, encoding: str) -> bytes:
    """Decompresses a body. Requests do not ask for compression, but a proxy may apply it anyway."""
    if encoding == "identity":
        return body
    try:
        return zlib.decompress(body, zlib.MAX_WBITS | 32)  # Detects gzip and deflate.
    except zlib.error:
        raise ValueError(f"the response in Content-Encoding {encoding} cannot be read") from None

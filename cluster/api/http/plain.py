"""The narrow part of HTTP/1.1 that fast connections read, and how it answers.

A head is plain when it says nothing that could change what the request means: one request line, and
headers of a short list, each once. Every other head belongs to the real parser, so this one need
not know the pitfalls of HTTP: it only has to be sure about what it accepts.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import NamedTuple

from aiohttp.http import SERVER_SOFTWARE

from quorate.wire.base import WAIT_SECONDS_MAX

LEADER_HEADER, INDEX_HEADER = "X-Quorate-Leader", "X-Quorate-Index"
BACKLOG = 1_024  # connections that wait to be accepted
HEAD_BYTES_MAX = 1_024
HEAD_END = b"\r\n\r\n"
BEARER = "Bearer "

_LINE = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]{1,64}):[ \t]*([\x21-\x7e][\x20-\x7e\t]*)?")
# What headers that mean something may say here; more than that is left to the real parser.
_MEANT = {
    b"content-type": re.compile(rb"application/json(?:;[ ]?charset=utf-8)?", re.IGNORECASE),
    b"connection": re.compile(rb"keep-alive", re.IGNORECASE),
    b"prefer": re.compile(rb"return=minimal"),  # which changes nothing of an answer for one job
    b"x-quorate-key-ttl": re.compile(rb"[1-9][0-9]{0,8}"),
    b"authorization": re.compile(rb"Bearer qrt_[0-9a-f_]{1,128}"),
}
# None of these changes what a POST does.
_IGNORED = frozenset(
    (b"host", b"user-agent", b"accept", b"accept-encoding", b"accept-language", b"cache-control",
     b"pragma", b"traceparent", b"tracestate", b"x-request-id", b"x-real-ip", b"x-forwarded-for",
     b"x-forwarded-host", b"x-forwarded-proto", b"via",
     b"sec-fetch-mode")  # node's fetch sends it; a browser sends Origin as well
)  # fmt: skip
# What follows these does not end where the head says.
_UNBOUNDED = frozenset((b"transfer-encoding", b"upgrade", b"expect"))
LONE, BATCH = "/v1/jobs", "/v1/jobs/batch"
_PATHS = {f"POST {path} HTTP/1.1".encode(): path for path in (LONE, BATCH)}
# These differ from request to request. They are cut out, so that the rest of a client's heads is
# always the same, and is parsed once.
_cut_varying = re.compile(
    rb"\r\n(?:Idempotency-Key: ([0-9A-Za-z_-]{1,100})|(?i:content-length):[ \t]*([0-9]{1,9}))"
    rb"(?=\r\n|\Z)"
).split
_wait_line = re.compile(
    rb"GET /v1/jobs/([0-9]{1,18})(?:\?wait=((?:0|[1-9][0-9]{0,2})(?:\.[0-9]{1,6})?))? "
    rb"HTTP/1\.1\r\n"
).match


class Head(NamedTuple):
    """What a plain head says: how long the body is, what it calls the node, and the key that it
    shows. For a batch also its idempotency key, and whether first and last id are answer enough."""

    length: int
    host: str
    credential: str = ""
    path: str = LONE
    is_minimal: bool = False
    key_ttl_s: int = 0  # how long the client needs its idempotency key; 0: it does not say
    request_key: str = ""

    def key_ttl_ms(self, maximum_s: float) -> int:
        """How long the idempotency key is remembered."""
        return round(min(self.key_ttl_s or maximum_s, maximum_s) * 1000)


class Wait(NamedTuple):
    """A plain request for one job, which waits up to `seconds` for the job to end."""

    job_id: int
    seconds: float
    host: str
    credential: str


def plain_head(head: bytes) -> Head | None:
    """What this says, if it is the plain head of a submission (without the blank line at its
    end)."""
    parts = _cut_varying(head)  # Each match gives a key or a length, and None for the other.
    if len(parts) == 7:
        first, key, length, second, other_key, other_length, third = parts
        key, length = key or other_key, length or other_length
        found = _submission(first + second + third)
        if found is None or key is None or length is None or found[2] != BATCH:
            return None
        return Head(int(length), *found, key.decode())
    if len(parts) != 4 or parts[2] is None:
        return None
    found = _submission(parts[0] + parts[3])
    return None if found is None else Head(int(parts[2]), *found)


def plain_wait(head: bytes) -> Wait | None:
    """The same for the head of a request for one job."""
    line = _wait_line(head)
    if line is None:
        return None
    seconds, found = float(line[2] or 0), _sender(head[line.end() :])
    if found is None or seconds > WAIT_SECONDS_MAX:
        return None
    return Wait(int(line[1]), seconds, found[0], found[1])


@lru_cache(maxsize=512)
def _submission(head: bytes) -> tuple[str, str, str, bool, int] | None:
    """The fields of `Head` between the length and the idempotency key."""
    first, _, lines = head.partition(b"\r\n")
    path = _PATHS.get(first)
    found = None if path is None else _sender(lines)
    return None if path is None or found is None else (*found[:2], path, *found[2:])


@lru_cache(maxsize=512)
def _sender(lines: bytes) -> tuple[str, str, bool, int] | None:
    """The host, the API key, whether a minimal answer is preferred, and `Head.key_ttl_s`."""
    fields = _fields(lines.split(b"\r\n"))
    if fields is None or b"host" not in fields:
        return None
    credential = fields.get(b"authorization", b"").decode("ascii").removeprefix(BEARER)
    key_ttl_s = int(fields.get(b"x-quorate-key-ttl", 0))
    return fields[b"host"].decode("ascii"), credential, b"prefer" in fields, key_ttl_s


@lru_cache(maxsize=512)
def body_length(head: bytes) -> int | None:
    """How much follows this head of any request; None where only the real parser can tell."""
    length = b"0"
    for line in head.split(b"\r\n")[1:]:
        match = _LINE.fullmatch(line)
        name = match[1].lower() if match is not None else b"upgrade"
        if name in _UNBOUNDED or (name == b"content-length" and length != b"0"):
            return None
        if match is not None and name == b"content-length":
            length = match[2] or b""
    return int(length) if length.isdigit() else None


def _fields(lines: list[bytes]) -> dict[bytes, bytes] | None:
    """All headers by name; None when there is one that is not plain, or the same one twice."""
    fields: dict[bytes, bytes] = {}
    for line in lines:
        match = _LINE.fullmatch(line)
        if match is None:
            return None
        name, value = match[1].lower(), (match[2] or b"").rstrip(b" \t")
        meant = _MEANT.get(name)
        if name in fields or (
            name not in _IGNORED if meant is None else not meant.fullmatch(value)
        ):
            return None
        fields[name] = value
    return fields


_STATUS = {s.value: f"{s.value} {s.phrase}".encode() for s in HTTPStatus}
_INDEX, _LEADER = INDEX_HEADER.encode(), LEADER_HEADER.encode()
_SERVER = SERVER_SOFTWARE.encode()
_date_second = 0
_date = b""


def date_now() -> bytes:
    """The Date header's value, made once a second."""
    global _date_second, _date
    second = int(time.time())
    if second != _date_second:
        _date_second, _date = second, formatdate(second, usegmt=True).encode()
    return _date


def answer(status: int, headers: Mapping[str, str], signature: bytes, body: bytes) -> bytes:
    """A whole answer; `signature` has the lines that every answer has."""
    lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
    return (
        b"HTTP/1.1 %b\r\n%b%bContent-Length: %d\r\nDate: %b\r\nServer: %b\r\n"
        b"X-Content-Type-Options: nosniff\r\n\r\n%b"
    ) % (_STATUS[status], lines.encode(), signature, len(body), date_now(), _SERVER, body)


def json_answer(status: bytes, fields: bytes, body: bytes) -> bytes:
    """The same for a success whose header lines are encoded already."""
    return (
        b"HTTP/1.1 %b\r\nContent-Type: application/json\r\n%bContent-Length: %d\r\nDate: %b\r\n"
        b"Server: %b\r\nX-Content-Type-Options: nosniff\r\n\r\n%b"
    ) % (status, fields, len(body), date_now(), _SERVER, body)


def signature(index: int, leader: str | None) -> bytes:
    """The header lines that every answer has."""
    if leader is None:
        return b"%b: %d\r\n" % (_INDEX, index)
    return b"%b: %d\r\n%b: %b\r\n" % (_INDEX, index, _LEADER, leader.encode())

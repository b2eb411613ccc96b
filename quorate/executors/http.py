"""The built-in task `http`: one HTTP request, judged by its status.

Carries the fence of the attempt in headers, so that a receiver can refuse repetitions.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from hashlib import blake2b
from typing import Any

import msgspec

from ..application.context import GetContext
from ..clients.payloads import FilledPayload
from ..clients.texts import safe
from ..clients.texts.masking import masked
from ..errors import NonRetryable
from ..wire.outgoing import Answer, NotAllowed, NotAnswered, NotReadable
from ..wire.parsing import references
from ..wire.parsing.nesting import is_too_deep
from ..wire.parsing.retry_after import retry_after_seconds
from ..wire.parsing.secret_addresses import filled_url
from .base import Executor, Tools, read_payload

BODY_BYTES_MAX = 60 * 1024  # of the answer, as JSON in the output; the cluster takes 64 KiB


# 4xx that speak of the moment, not of the request.
PASSING = {
    408: "request timeout, RFC 9110 15.5.9",
    409: "a request with this Idempotency-Key is under way, draft-ietf-httpapi-idempotency-key",
    421: "misdirected, RFC 9110 15.5.20",
    423: "locked, RFC 4918 11.3",
    425: "too early, RFC 8470 5.2",
    429: "too many requests, RFC 6585 4",
}

_TOKEN = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)  # of RFC 9110, for names and methods
# The client counts the body by itself; what reads answers knows these encodings alone. Others come
# along when the headers of a browser are copied.
_COUNTED = ("content-length", "transfer-encoding")
_ENCODINGS = frozenset(["gzip", "deflate", "identity"])


class HttpFailed(Exception):
    """The answer (or its absence) may be different next time; the server may have said when."""

    def __init__(self, text: str, retry_after_seconds: float | None = None) -> None:
        super().__init__(text)
        self.retry_after_seconds = retry_after_seconds


class HttpRefused(NonRetryable):
    """The answer says that the request itself is wrong."""


class HttpPayload(msgspec.Struct, forbid_unknown_fields=True):
    """The request; `json` or `body`, not both. `expect_status` defaults to any 2xx."""

    url: str
    method: str = "GET"
    headers: dict[str, str] = {}
    json: Any = msgspec.UNSET
    body: str | None = None
    expect_status: int | list[int] | None = None
    job: Any = None  # of the job that it follows, which the cluster adds

    def __post_init__(self) -> None:
        if not self.url.lower().startswith(("http://", "https://")):
            raise ValueError("url must start with http:// or https://")
        if not _TOKEN.fullmatch(self.method):
            raise ValueError(f"{self.method!r} is no method: write one like POST")
        for name in self.headers:
            if not _TOKEN.fullmatch(name):
                raise ValueError(f"{name!r} is no name of a header: write one like Accept")
        if self.body is not None and self.json is not msgspec.UNSET:
            raise ValueError("give json or body, not both")

    def expects(self, status: int) -> bool:
        """True when `status` means success."""
        if self.expect_status is None:
            return 200 <= status < 300
        if isinstance(self.expect_status, int):
            return status == self.expect_status
        return status in self.expect_status


_decoder = msgspec.json.Decoder(HttpPayload)


class Http(Executor):
    """Sends requests through the worker's one door for them."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools

    async def start(self, payload: bytes, get_context: GetContext) -> dict[str, Any]:
        """Output: {"status": 200, "body": JSON value or text}; of a long body its beginning, and
        "truncated": true."""
        asked: HttpPayload = read_payload(payload, _decoder, "http")
        context = get_context()
        stored = payload
        if isinstance(payload, FilledPayload):
            stored, asked.url = payload.stored, _address(payload, asked.url)
        headers = {
            "Idempotency-Key": _request_key(context.job_id, stored),
            "X-Quorate-Job": context.job_id,
            "X-Quorate-Attempt": str(context.attempt),
        }
        if context.traceparent:
            headers["traceparent"] = context.traceparent
        data = None if asked.body is None else asked.body.encode()
        if asked.json is not msgspec.UNSET:
            data = msgspec.json.encode(asked.json)
            headers["Content-Type"] = "application/json"
        headers.update(_sent(asked.headers))
        method = asked.method.upper()
        try:
            answer = await self._tools.outgoing().send(
                method,
                asked.url,
                data=data,
                headers=headers,
                bytes_max=BODY_BYTES_MAX,
                follows=asked.expect_status is None,  # else a 3xx may be what is expected
            )
        except NotAllowed as error:
            raise HttpRefused(masked(f"{method} {asked.url} {error}")) from error
        except NotAnswered as error:
            text = masked(f"{method} {asked.url}: {error}")
            if isinstance(error, NotReadable) and method in ("POST", "PATCH"):
                raise HttpRefused(f"{text}; not sent again, as its receiver has got it") from error
            raise HttpFailed(text) from error
        context.log(f"{asked.method} {masked(asked.url)} -> {answer.status}")
        if not asked.expects(answer.status):
            _refuse(asked, answer)
        return {"status": answer.status, **_shown(answer)}


class _Address(msgspec.Struct):
    url: msgspec.Raw


def _address(payload: FilledPayload, filled: str) -> str:
    """With each secret in its place, whatever characters it has."""
    if not payload.by_name:
        return filled
    stored = bytes(msgspec.json.decode(payload.stored, type=_Address).url)
    # Decoding makes quoted text look like a reference, so the references are labelled first.
    label = os.urandom(8).hex()
    labelled = references.filled(stored, {n: f"{label}<{n}>".encode() for n in payload.by_name})
    if labelled == stored:
        return filled
    pattern = re.compile(f"{label}<({references.NAME})>")
    return filled_url(msgspec.json.decode(labelled, type=str), payload.by_name.__getitem__, pattern)


def _sent(headers: dict[str, str]) -> dict[str, str]:
    """Those that the request takes from its payload. Blanks and line breaks around a value are no
    part of it: secrets often end with one."""
    return {
        name: value.strip()
        for name, value in headers.items()
        if name.lower() not in _COUNTED and (name.lower() != "accept-encoding" or _is_read(value))
    }


def _is_read(encodings: str) -> bool:
    names = (each.partition(";")[0].strip().lower() for each in encodings.split(","))
    return _ENCODINGS.issuperset(names)


def _request_key(job_id: str, payload: bytes) -> str:
    """The same for all attempts: a worker may die after the receiver has acted. Another cluster's
    job of the same number has another one, unless it sends the same request."""
    return f"{job_id}-{blake2b(payload, digest_size=8).hexdigest()}"


def _refuse(asked: HttpPayload, answer: Answer) -> None:
    status, excerpt = answer.status, _text(answer)[:200]
    text = masked(f"{asked.method} {asked.url} answered {status}: {excerpt}".rstrip(": "))
    if 400 <= status < 500 and status not in PASSING:
        raise HttpRefused(text)
    raise HttpFailed(text, retry_after_seconds(answer.headers.get("Retry-After")))


def _shown(answer: Answer) -> dict[str, Any]:
    text = _text(answer)
    value = _value(text, answer.content_type)
    if not answer.is_cut and len(msgspec.json.encode(value)) <= BODY_BYTES_MAX:
        return {"body": value}
    while (size := len(msgspec.json.encode(text))) > BODY_BYTES_MAX:  # quotes and such take more
        text = text[: len(text) * BODY_BYTES_MAX // size]
    return {"body": text, "truncated": True}


def _text(answer: Answer) -> str:
    """In the encoding that the answer names, if it is one that is used."""
    charset = answer.charset.lower()
    if charset != "punycode":  # Python's own, and it takes seconds
        with suppress(LookupError, UnicodeError):
            return safe(answer.body.decode(charset, "replace").removeprefix("\ufeff"))
    return answer.body.decode(errors="replace")


def _value(text: str, kind: str) -> Any:
    is_json = kind == "application/json" or kind.endswith("+json")
    if is_json and not is_too_deep(f"[{text}]".encode()):  # the output is one level around it
        try:
            return msgspec.json.decode(text)
        except msgspec.DecodeError:
            pass  # not what it says it is; keep the text
    return text

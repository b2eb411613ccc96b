"""The built-in task `http`, which sends one request and succeeds or fails by its status.

Headers carry the job id, the attempt and an idempotency key, so that the receiver can detect
duplicates.
"""

import os
import re
import time
from contextlib import suppress
from hashlib import blake2b
from typing import Any
from urllib.parse import quote

import msgspec

from ..application.attempts.outages import ClassifiedError
from ..application.context import GetContext
from ..clients.payloads import PayloadWithSecrets
from ..clients.texts.secret_masking import mask_urls
from ..errors import NonRetryable
from ..system.outgoing import Answer, NotAllowed, NotAnswered, NotReadable
from ..wire import decoders
from ..wire.parsing import stored_secret_references as references
from ..wire.parsing.nesting_depth import is_too_deep
from ..wire.parsing.retry_after import retry_after_seconds
from ..wire.parsing.substitute_secrets_in_urls import fill_secrets_in_url
from ..wire.parsing.text_encodings import decode_response
from ..wire.webhook_signing import decode_webhook_secret, signature_headers
from .base import Executor, Tools, read_payload

BODY_BYTES_MAX = 60 * 1024  # Of the response body in the output, as JSON. The cluster takes 64 KiB.
LOCATION_CHARACTERS_MAX = 300  # Ten redirects fit into the rest of the output.


# The 4xx statuses that are transient, and therefore retried.
TRANSIENT_STATUSES = {
    408: "request timeout, RFC 9110 15.5.9",
    409: "a request with this Idempotency-Key is under way, draft-ietf-httpapi-idempotency-key",
    421: "misdirected, RFC 9110 15.5.20",
    423: "locked, RFC 4918 11.3",
    425: "too early, RFC 8470 5.2",
    429: "too many requests, RFC 6585 4",
}

_TOKEN = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)  # of RFC 9110, for names and methods
# The client computes the framing headers itself, and decodes only these encodings. Other values
# appear when people copy a browser's headers.
_FRAMING_HEADERS = ("content-length", "transfer-encoding")
_ENCODINGS = frozenset(["gzip", "deflate", "identity"])


class HttpFailed(ClassifiedError):
    """The request failed, but a retry may succeed. The server may have sent Retry-After."""

    keeps_backoff = True

    def __init__(self, text: str, retry_after_seconds: float | None = None) -> None:
        super().__init__(text)
        self.retry_after_seconds = retry_after_seconds


class HttpRefused(NonRetryable):
    """The request failed in a way that a retry cannot fix."""


class HttpPayload(msgspec.Struct, forbid_unknown_fields=True):
    """The request to send, with at most one of `json` and `body`. `expect_status` defaults to
    2xx."""

    url: str
    method: str = "GET"
    headers: dict[str, str] = {}
    json: Any = msgspec.UNSET
    body: str | None = None
    expect_status: int | list[int] | None = None
    job: Any = None  # the preceding job, which the cluster adds for a follow-up
    send_job: bool = False  # whether to add `job` to the JSON body
    follow_redirects: bool | None = None
    signing_secret: str | None = None

    def __post_init__(self) -> None:
        if not self.url.lower().startswith(("http://", "https://")):
            raise ValueError("url must start with http:// or https://")
        if not _TOKEN.fullmatch(self.method):
            raise ValueError(f"{self.method!r} is not an HTTP method: write one like POST")
        for name in self.headers:
            if not _TOKEN.fullmatch(name):
                raise ValueError(f"{name!r} is not a valid header name: write one like Accept")
        if self.body is not None and self.json is not msgspec.UNSET:
            raise ValueError("the request has two bodies: give json or body, not both")
        if self.signing_secret is not None:
            self.signing_secret = self.signing_secret.strip()
            if not decode_webhook_secret(self.signing_secret):
                raise ValueError(
                    "signing_secret is not base64: generate one with `openssl rand -base64 24`"
                )
        if self.send_job:
            self.json = self._json_with_job()

    def _json_with_job(self) -> dict[str, Any]:
        if self.job is None:
            raise ValueError("send_job needs an ended job: use it in on_success or on_failure")
        if self.method.upper() in ("GET", "HEAD"):
            raise ValueError('send_job needs a request with a body: add "method": "POST"')
        fields = {} if self.json is msgspec.UNSET else self.json
        if self.body is not None or not isinstance(fields, dict) or "job" in fields:
            raise ValueError(
                "send_job adds the field `job` to the body: give an object without that field as "
                "`json`, or no body"
            )
        return {**fields, "job": self.job}

    @property
    def follows(self) -> bool:
        """Whether to follow redirects. With `expect_status`, a 3xx may be what is expected."""
        if self.follow_redirects is None:
            return self.expect_status is None
        return self.follow_redirects

    def expects(self, status: int) -> bool:
        """Returns whether `status` means success."""
        if self.expect_status is None:
            return 200 <= status < 300
        if isinstance(self.expect_status, int):
            return status == self.expect_status
        return status in self.expect_status


_decoder = decoders.decoder(HttpPayload)


class Http(Executor):
    """The executor of the `http` task. It uses the worker's client, which restricts addresses."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools

    async def start(self, payload: bytes, get_context: GetContext) -> dict[str, Any]:
        """Sends the request, and returns {"status": 200, "body": JSON or text}. A long body is cut,
        and marked with "truncated": true."""
        request: HttpPayload = read_payload(payload, _decoder, "http")
        context = get_context()
        stored = payload
        if isinstance(payload, PayloadWithSecrets):
            stored, request.url = payload.stored, _address(payload, request.url)
        headers = {
            "Idempotency-Key": _idempotency_key(context.job_id, stored),
            "X-Quorate-Job": context.job_id,
            "X-Quorate-Attempt": str(context.attempt),
            **_ended_job_headers(request.job),
        }
        if context.logical_time is not None:
            for name, value in context.logical_time.texts().items():
                headers[f"X-Quorate-{name.replace('_', '-').title()}"] = value
        if context.traceparent:
            headers["traceparent"] = context.traceparent
        data = None if request.body is None else request.body.encode()
        if request.json is not msgspec.UNSET:
            data = msgspec.json.encode(request.json)
            headers["Content-Type"] = "application/json"
        own_headers = _headers_to_send(request.headers)
        if secret := request.signing_secret:
            own_ids = [name for name in own_headers if name.lower() == "webhook-id"]
            message_id = own_headers.pop(own_ids[0]) if own_ids else headers["Idempotency-Key"]
            headers |= signature_headers(secret, message_id, int(time.time()), data or b"")
        headers.update(own_headers)
        method = request.method.upper()
        try:
            response = await self._tools.outgoing().send(
                method,
                request.url,
                data=data,
                headers=headers,
                bytes_max=BODY_BYTES_MAX,
                follows=request.follows,
            )
        except NotAllowed as error:
            raise HttpRefused(mask_urls(f"{method} {request.url} failed: {error}")) from error
        except NotAnswered as error:
            text = mask_urls(f"{method} {request.url}: {error}")
            if isinstance(error, NotReadable) and method in ("POST", "PATCH"):
                raise HttpRefused(
                    f"{text}; the job is not retried, because the server has already received the "
                    "request"
                ) from error
            raise HttpFailed(text) from error
        context.log(f"{request.method} {mask_urls(request.url)} -> {response.status}")
        if not request.expects(response.status):
            _raise_for_status(request, response)
        output = {"status": response.status, **_body_fields(response)}
        if response.redirects:
            output["redirects"] = [
                {"status": status, "location": _shown_location(location)}
                for status, location in response.redirects
            ]
        return output


def _ended_job_headers(job: Any) -> dict[str, str]:
    """Returns the headers that tell the receiver of a follow-up which job has ended, and how."""
    if not isinstance(job, dict):
        return {}
    values = {"X-Quorate-Ended-Job": job.get("id"), "X-Quorate-Ended-Status": job.get("status")}
    return {name: quote(value) for name, value in values.items() if isinstance(value, str)}


def _shown_location(location: str) -> str:
    """Returns the target of a redirect without its query, which often has a token."""
    address = mask_urls(re.split("[?#]", location)[0])
    return quote(address, safe="/:@%[]!$&'()*+,;=", errors="replace")[:LOCATION_CHARACTERS_MAX]


class _Address(msgspec.Struct):
    url: msgspec.Raw


def _address(payload: PayloadWithSecrets, resolved_url: str) -> str:
    """Returns the URL with its secrets filled in, each escaped for its position."""
    if not payload.by_name:
        return resolved_url
    stored = bytes(decoders.decode(payload.stored, type=_Address).url)
    # Decoding makes quoted text look like a reference, so the references are labelled first.
    label = os.urandom(8).hex()
    labelled = references.fill_secrets(
        stored, {n: f"{label}<{n}>".encode() for n in payload.by_name}
    )
    if labelled == stored:
        return resolved_url
    pattern = re.compile(f"{label}<({references.NAME})>")
    return fill_secrets_in_url(
        msgspec.json.decode(labelled, type=str), payload.by_name.__getitem__, pattern
    )


def _headers_to_send(headers: dict[str, str]) -> dict[str, str]:
    """Returns the payload's headers, without those that set the body's length or accept an
    unsupported encoding. Values are stripped, because secrets often end with a line break."""
    return {
        name: value.strip()
        for name, value in headers.items()
        if name.lower() not in _FRAMING_HEADERS
        and (name.lower() != "accept-encoding" or _are_supported_encodings(value))
    }


def _are_supported_encodings(encodings: str) -> bool:
    names = (each.partition(";")[0].strip().lower() for each in encodings.split(","))
    return _ENCODINGS.issuperset(names)


def _idempotency_key(job_id: str, payload: bytes) -> str:
    """Returns the Idempotency-Key, which is the same in all attempts. The payload's hash separates
    jobs of different clusters that have the same id."""
    return f"{job_id}-{blake2b(payload, digest_size=8).hexdigest()}"


def _raise_for_status(request: HttpPayload, response: Answer) -> None:
    status = response.status
    excerpt = ""
    with suppress(ValueError):  # The status decides, even if the body is not text.
        excerpt = _text_of(response)[:200]
    text = mask_urls(f"{request.method} {request.url} answered {status}: {excerpt}".rstrip(": "))
    if 300 <= status < 400 and request.follow_redirects is False:
        location = _shown_location(response.headers.get("Location", "nowhere"))
        raise HttpRefused(
            f"{request.method} {mask_urls(request.url)} was redirected with status {status} to "
            f"{location}, and follow_redirects is false: check the URL and the credentials"
        )
    if 400 <= status < 500 and status not in TRANSIENT_STATUSES:
        raise HttpRefused(text)
    raise HttpFailed(text, retry_after_seconds(response.headers.get("Retry-After")))


def _body_fields(response: Answer) -> dict[str, Any]:
    try:
        text = _text_of(response)
    except ValueError as error:
        # The request has succeeded, so a failed job would only invite its repetition.
        return {"body_error": str(error)}
    value = _parse_body(text, response.content_type)
    if not response.is_cut and len(msgspec.json.encode(value)) <= BODY_BYTES_MAX:
        return {"body": value}
    # Escapes make the JSON longer.
    while (size := len(msgspec.json.encode(text))) > BODY_BYTES_MAX:
        text = text[: len(text) * BODY_BYTES_MAX // size]
    return {"body": text, "truncated": True}


def _text_of(response: Answer) -> str:
    return decode_response(response.body, response.charset, is_cut=response.is_cut)


def _parse_body(text: str, content_type: str) -> Any:
    is_json = content_type == "application/json" or content_type.endswith("+json")
    if is_json and not is_too_deep(f"[{text}]".encode()):  # The output adds one level of nesting.
        try:
            return msgspec.json.decode(text)
        except msgspec.DecodeError:
            pass  # It is not valid JSON, so keep the text.
    return text

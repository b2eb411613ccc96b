"""The headers of submissions, and the idempotency key that they carry."""

from collections.abc import Iterable
from functools import partial
from typing import Annotated, Any

from aiohttp import web
from msgspec import Meta

from cluster.actors.node_parts import NodeParts
from cluster.api.http.endpoint_framework import ApiRequest, Header
from cluster.api.http.idempotency import idempotency_key
from cluster.machine.reducers.jobs.keys.repeatable_requests import key_of_job
from cluster.services.access.key_namespaces import stored_request_key
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.submission import (
    NO_KEY,
    IdempotencyKey,
    KeyReader,
    fingerprint_of,
    parse_numbered_key,
)
from cluster.services.jobs.submitting_job import named_parents
from quorate.wire.cluster_identity import ANY_BODY_HEADER, FROM_JOB_HEADER
from quorate.wire.parsing.job_fields import KEY_CHARACTERS_MAX, PRINTABLE

IDEMPOTENCY_KEY = Header(
    "Idempotency-Key",
    "At most 255 characters. A repeated request with the same key and body changes "
    "nothing and gets the first response again, with the header Idempotency-Replayed: "
    "true.",
    Annotated[str, Meta(min_length=1, max_length=KEY_CHARACTERS_MAX, pattern=PRINTABLE)],
)
KEY_TTL = Header(
    "X-Quorate-Key-TTL",
    "Seconds for which the key is remembered.",
    Annotated[float, Meta(gt=0)],
)
FROM_JOB = Header(
    FROM_JOB_HEADER,
    "`true` says that a running job sends the request, which may then use the reserve of a full "
    "cluster. The new jobs then get priority 1.",
)
ANY_BODY = Header(
    ANY_BODY_HEADER,
    "With `true`, a repeat of the Idempotency-Key gets the first result even if its body differs. "
    "Both requests need this header, and must have the same number of jobs.",
)
KEY_NUMBER = Header(
    "X-Quorate-Key-Number",
    "Makes a batch atomic: all jobs are accepted or none. Idempotency-Key must be a "
    "prefix, a dot and this number. The highest number of each prefix is remembered "
    "forever, so use a new number only when you no longer need the responses to earlier "
    "ones. If the response lacks this header, the key expires like any other.",
    Annotated[int, Meta(ge=0, lt=2**53)],
)
PREFER = Header("Prefer", "With `return=minimal`, the response has only the first and last id.")
PREFERENCE_APPLIED = Header(
    "Preference-Applied", "`return=minimal` if the response has the minimal form."
)


def request_key(
    request: web.Request,
    raw: bytes,
    node: NodeParts,
    queues: Iterable[str] = (),
    event: str = "",
) -> IdempotencyKey:
    """Returns the request's idempotency key, in the namespace of the tenant that owns its `queues`
    or its `event`. Raises ProblemError when a header is malformed."""
    ttl_ms, key = _ttl_ms(request, node), idempotency_key(request)
    if not key:
        return NO_KEY
    number = request.headers.get(KEY_NUMBER.name)
    if number is not None:
        return parse_numbered_key(key, number, ttl_ms, node)
    is_any_body = request.headers.get(ANY_BODY.name) == "true"
    if is_any_body and (parents := named_parents(node)):
        key = key_of_job(node.raft.state, key, parents[0])
    body = b"" if is_any_body else raw
    fingerprint = fingerprint_of(f"{request.method} {request.path}", body)
    stored = stored_request_key(node, key, fingerprint, queues, event)
    return IdempotencyKey(stored, fingerprint, ttl_ms)


def key_reader(call: ApiRequest[Any, Any]) -> KeyReader:
    return partial(request_key, call.request, call.raw, call.node)


def unnumbered_key(
    call: ApiRequest[Any, Any], subject: str, queues: Iterable[str] = (), event: str = ""
) -> IdempotencyKey:
    """Returns the key of a request that sends one `subject`, such as a message."""
    if KEY_NUMBER.name in call.request.headers:
        text = f"{KEY_NUMBER.name} is only for batches of jobs. Send the {subject} without it."
        raise ProblemError("validation", text)
    return request_key(call.request, call.raw, call.node, queues, event)


def _ttl_ms(request: web.Request, node: NodeParts) -> int:
    maximum_s = node.settings.idempotency_ttl_seconds
    text = request.headers.get("X-Quorate-Key-TTL")
    if text is None:
        return round(maximum_s * 1000)
    try:
        requested_s = float(text)
    except ValueError:
        requested_s = 0.0
    if not 0 < requested_s < float("inf"):
        raise ProblemError("validation", "X-Quorate-Key-TTL takes a positive number of seconds")
    return round(min(requested_s, maximum_s) * 1000)

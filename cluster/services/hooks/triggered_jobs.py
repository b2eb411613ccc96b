"""Validates, stores and submits the jobs that rules and hooks start."""

import hashlib
import logging
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET, Raw, Struct

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.command_encryption import decrypted_row
from cluster.actors.payloads.encryption_envelopes import escape_plaintext
from cluster.machine.base.command_results import Submitted
from cluster.machine.commands import ON_CONFLICT_REJECT, JobGroup
from cluster.machine.stored.hooks.rows import Hook, Rule
from cluster.machine.stored.workflows.output_conditions import value_at
from cluster.services.access.principals import Principal, prefix_for_tenant
from cluster.services.access.resource_owners import with_short_names
from cluster.services.access.role_permissions import ROLES
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError, enforce_rules
from cluster.services.base.name_validation import validation_error
from cluster.services.hooks.webhook_body_parsing import lenient_json
from cluster.services.jobs.attach_keys_and_metadata import KeysOrNotes
from cluster.services.jobs.description_and_metadata import keys_and_notes_of
from cluster.services.jobs.request_to_job_groups import single_job_group
from cluster.services.jobs.shard_placement import require_unsharded
from cluster.services.jobs.submission import IdempotencyKey, earlier_result_if_full, submit
from quorate.wire import decoders
from quorate.wire.hooks import DeduplicateBy
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.encoded_attributes import (
    EVENT_ENVELOPE,
    SCOPE_SEPARATOR,
    with_argument_mark,
)
from quorate.wire.parsing.job_fields import (
    KEY_CHARACTERS_MAX,
    METADATA_MAX,
    NOTE_CHARACTERS_MAX,
    TAGS_MAX,
)
from quorate.wire.parsing.nesting_depth import NESTED_MAX, is_too_deep
from quorate.wire.parsing.stored_secret_references import escape_secret_refs
from quorate.wire.triggered_jobs import StartedRequest

log = logging.getLogger("quorate.api")

LOG_INTERVAL_MS = 600_000
LOGGED_MAX = 10_000  # rules and hooks
FIELDS = StartedRequest.__struct_fields__
_decode = decoders.decoder(StartedRequest).decode


def validated_definition(node: NodeParts, job: StartedRequest, tag: str) -> bytes:
    """Validates the job of a rule or hook and returns its JSON definition. `tag` is the tag that
    each job will get. Raises ProblemError if such a job could not be submitted."""
    if len(job.tags or ()) >= TAGS_MAX:
        detail = f"Give at most {TAGS_MAX - 1} tags, because each job also gets the tag {tag}."
        raise validation_error("/job/tags", detail)
    request = _request(job, b"null")
    request.unique_key = None if job.key is None else "any"
    if job.metadata_from:
        request.metadata = (job.metadata or {}) | dict.fromkeys(job.metadata_from, "any")
        if len(request.metadata) > METADATA_MAX:
            detail = f"Give at most {METADATA_MAX} names in metadata and metadata_from together."
            raise validation_error("/job/metadata_from", detail)
    enforce_rules(request, "/job")
    single_job_group(request, node.clock.now_ms(), node.settings)
    keys_and_notes_of(request)
    require_unsharded(node, request)
    default = StartedRequest(name="")
    set_fields = {
        name: value
        for name in FIELDS
        if (value := getattr(job, name)) is not UNSET and value != getattr(default, name)
    }
    definition = encode_json(set_fields)
    _require_readable(definition)
    return with_short_names(definition)


def _require_readable(definition: bytes) -> None:
    """Refuses a job definition that cannot be parsed. The payloads of follow-up jobs are stored
    unparsed, but clients parse them in every list."""
    if is_too_deep(definition):
        raise validation_error(
            "/job", f"The job is nested too deeply. {NESTED_MAX} levels are allowed."
        )
    try:
        msgspec.json.decode(definition)
    except (msgspec.DecodeError, RecursionError) as error:
        raise validation_error(
            "/job",
            f"The payload of a follow-up job has a value that JSON clients cannot read ({error}). "
            "Send that value as a string.",
        ) from None


def triggered_job_request(
    definition: bytes,
    event: str,
    body: Any,
    tag: str,
    headers: Mapping[str, str] | None = None,
) -> JobRequest:
    """Builds the job request for one event or delivery. `body` is any value that JSON can
    encode."""
    job = _decode(definition)
    payload = {"event": event, "body": body}
    if headers is not None:
        payload["headers"] = headers
    envelope = escape_secret_refs(encode_json(payload))
    envelope = with_argument_mark(envelope, EVENT_ENVELOPE)
    request = _request(job, envelope)
    request.tags = [*(request.tags or ()), tag]
    if job.key is None and not job.metadata_from:
        return request
    parsed_body = lenient_json(bytes(body)) if isinstance(body, Raw) else body
    if job.key is not None:
        request.unique_key = _key_of(value_at(parsed_body, job.key))
    for name, pointer in (job.metadata_from or {}).items():
        if (value := value_at(parsed_body, pointer)) is not None:
            text = value if isinstance(value, str) else encode_json(value).decode()
            text = text[:NOTE_CHARACTERS_MAX].encode(errors="replace").decode()
            request.metadata = {**(request.metadata or {}), name: text}
    return request


def report_missing_key(
    node: NodeParts, source: str, definition: bytes, request: JobRequest
) -> bool:
    """Returns whether the body lacks the field that the definition's `key` names, and logs that
    once in a while for each `source`, such as `rule book`. The job still starts, because a refusal
    would lose the event for all other receivers."""
    if b'"metadata_from"' in definition:
        _report_missing_metadata(node, source, definition, request)
    if request.unique_key is not None or b'"key"' not in definition:
        return False
    if (pointer := _decode(definition).key) is None:
        return False
    if _is_log_due(node, source):
        log.warning(
            "the %s takes its jobs' unique key from the field %r, but received a body in which "
            "that field is missing or null. Such a job starts without a key, so it is not "
            "ordered or deduplicated. Correct the sender or the key",
            source,
            pointer,
        )
    return True


def _report_missing_metadata(
    node: NodeParts, source: str, definition: bytes, request: JobRequest
) -> None:
    missing = {*(_decode(definition).metadata_from or ())} - {*(request.metadata or ())}
    if missing and _is_log_due(node, f"metadata of {source}"):
        log.warning(
            "the %s takes the metadata %r from a field that a body lacks. Such a job starts "
            "without that metadata, so an erasure misses it. Correct the sender or metadata_from",
            source,
            min(missing),
        )


def _is_log_due(node: NodeParts, subject: str) -> bool:
    logged = node.keyless_logged_ms
    now_ms = node.clock.monotonic_ms()
    if subject in logged and now_ms - logged[subject] < LOG_INTERVAL_MS:
        return False
    if len(logged) >= LOGGED_MAX:
        logged.clear()
    logged[subject] = now_ms
    return True


def _key_of(value: Any) -> str | None:
    """Turns a value from the body into a unique key. A missing value gives no key."""
    if value is None:
        return None
    text = value if isinstance(value, str) else encode_json(value).decode()
    # With the separator, the sender could name the key of a job in another queue.
    is_plain = 0 < len(text) <= KEY_CHARACTERS_MAX and SCOPE_SEPARATOR not in text
    return text if is_plain else hashlib.sha256(text.encode(errors="replace")).hexdigest()


def _request(job: StartedRequest, payload: bytes) -> JobRequest:
    fields = {name: getattr(job, name) for name in FIELDS if name not in ("key", "metadata_from")}
    return JobRequest(**{**fields, "payload": Raw(payload)})


async def submit_triggered(
    node: NodeParts, groups: list[JobGroup], key: IdempotencyKey, keys: Sequence[KeysOrNotes]
) -> Submitted:
    """Submits the jobs. A repeat of an accepted request gets the original result, even if the queue
    has filled up since. If this raises ProblemError, no job was started."""
    try:
        result = await submit(node, groups, key, keys)
    except ProblemError as problem:
        if (earlier_result := await earlier_result_if_full(node, key, problem)) is None:
            raise
        result = earlier_result
    return _without_refusals_for_repair(groups, result)


def _without_refusals_for_repair(groups: list[JobGroup], result: Submitted) -> Submitted:
    """The sender of an event cannot repair a job, so a dead letter that keeps its key counts like
    any other holder. Each group has one job."""
    if result.ids is None:
        return result
    rejecting = {n for n, group in enumerate(groups) if group.on_conflict == ON_CONFLICT_REJECT}
    ids = [max(each, 0) if n in rejecting else abs(each) for n, each in enumerate(result.ids)]
    return msgspec.structs.replace(result, ids=ids)


def submitting_principal(kind: str, name: str, tenant: str) -> Principal:
    """Returns the principal that submits a rule's or hook's jobs. It may use all queues of its
    tenant."""
    prefix = prefix_for_tenant(tenant)
    label = f"{kind} {name.removeprefix(prefix)}"
    queues = frozenset((f"{prefix}*",)) if prefix else frozenset[str]()
    return Principal(
        "",
        label,
        "submitter",
        ROLES["submitter"],
        queues=queues,
        beginnings=(prefix,) if prefix else (),
        tenant=tenant,
        prefix=prefix,
        label=label,
    )


# -- triggered job storage format ------------------------------------------------------------------
# The stored form of the job of a rule or hook, and how it is decrypted and shown.
#
# The state machine treats the field `job` as opaque bytes. It holds the job's definition as a JSON
# object, in an envelope if the tenant is encrypted. The object may have the additional field
# `$options`, with options of the rule or hook itself.

OPTIONS = "$options"

_fields = msgspec.json.Decoder(dict[str, Raw]).decode


class TriggeredJobOptions(Struct, frozen=True, omit_defaults=True):
    """The settings of an event rule or a hook that are stored together with its job definition.

    `deduplicate_by` and `headers` belong to hooks, see `HookRequest`. `keys_per_queue` belongs to a
    rule that was stored with a queue-scoped API key: the unique keys of its jobs must not match
    jobs in other queues. `queues` are the queues of that key: the options that tasks declare must
    not lead the rule's jobs, or their follow-ups, into others.
    """

    deduplicate_by: DeduplicateBy = "id"
    headers: bool = False
    keys_per_queue: bool = False
    queues: tuple[str, ...] = ()
    encoding: str = ""  # Of a hook's bodies.


class StoredTriggeredJob(NamedTuple):
    definition: bytes
    options: TriggeredJobOptions


def encode_triggered_job(definition: bytes, options: TriggeredJobOptions) -> bytes:
    """Encodes a job definition and its options for the field `job` of a stored rule or hook."""
    if options != TriggeredJobOptions():
        definition = encode_json({**_fields(definition), OPTIONS: options})
    return escape_plaintext(definition)


def decrypted[Row: (Hook, Rule)](node: NodeParts, row: Row) -> Row:
    """Returns the row with its encrypted fields readable. Raises DataKeyMissing."""
    return decrypted_row(node.data_keys, row, row.tenant)


def decode_triggered_job(row: Hook | Rule) -> StoredTriggeredJob:
    """Reads the job of a decrypted row. Raises ProblemError if its key no longer exists."""
    if not row.job.startswith(b"{"):
        kind = type(row).__name__.lower()
        raise ProblemError(
            "conflict",
            f"The {kind} {row.name!r} was encrypted with a key that has been deleted. Store the "
            f"{kind} again, or delete it.",
        )
    if OPTIONS.encode() not in row.job:
        return StoredTriggeredJob(row.job, TriggeredJobOptions())
    fields = _fields(row.job)
    options = decoders.decode(fields.pop(OPTIONS, b"{}"), type=TriggeredJobOptions)
    return StoredTriggeredJob(encode_json(fields), options)


def shown_job(row: Hook | Rule) -> tuple[dict[str, Any], TriggeredJobOptions]:
    """Returns the job and options of a decrypted row, for a response. One bad row must not break a
    list: earlier releases stored numbers such as 1e999, and a job that cannot be read is shown
    empty."""
    try:
        definition, options = decode_triggered_job(row)
        return lenient_json(definition), options
    except ProblemError, ValueError, RecursionError:
        return {}, TriggeredJobOptions()

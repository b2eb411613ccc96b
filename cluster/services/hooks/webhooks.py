"""Stores inbound webhooks, and starts one job for each delivery."""

import asyncio
import hashlib
import re
from dataclasses import dataclass
from functools import partial

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_at_rest import Encryption
from cluster.actors.payloads.encryption_envelopes import MARK
from cluster.machine import views
from cluster.machine.base.command_results import Rejected
from cluster.machine.commands import RetryJobs
from cluster.machine.reducers.hooks.views import hooks
from cluster.machine.stored.hooks.commands import DeleteHook, PutHook
from cluster.machine.stored.hooks.rows import SECRET_CHARACTERS_MAX, Hook
from cluster.machine.stored.jobs import lifecycle
from cluster.services.access.named_rows import named_row, page_of_rows
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.quota_enforcement import (
    TRIGGER_RESOURCES_MAX,
    require_below_count_limit,
)
from cluster.services.access.resource_owners import acting_for_owner
from cluster.services.access.secrets_for_jobs import secret_value
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.compressed_bodies import decompressed
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.name_validation import validation_error
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import BODY_BYTES_MAX
from cluster.services.base.times import time_field
from cluster.services.hooks.provider_signatures import (
    Headers,
    IncomingWebhook,
    VerificationError,
    VerifiedDelivery,
    body_id,
    documented_headers,
    verify_delivery,
)
from cluster.services.hooks.triggered_jobs import (
    TriggeredJobOptions,
    decode_triggered_job,
    decrypted,
    encode_triggered_job,
    report_missing_key,
    shown_job,
    submit_triggered,
    submitting_principal,
    triggered_job_request,
    validated_definition,
)
from cluster.services.hooks.webhook_body_parsing import repaired_text
from cluster.services.jobs.declared_task_defaults import with_defaults
from cluster.services.jobs.description_and_metadata import keys_and_notes_of
from cluster.services.jobs.request_to_job_groups import single_job_group
from cluster.services.jobs.submission import IdempotencyKey, submitted_ids
from quorate.wire.base import Page
from quorate.wire.hooks import HookDelivery, HookRequest, HookView
from quorate.wire.parsing.encoded_attributes import HOOK_TAG
from quorate.wire.parsing.substitute_secrets_in_urls import OWN_REFERENCE, fill_secrets_in_text
from quorate.wire.parsing.text_encodings import is_charset

# How long deliveries are deduplicated. Senders retry for at most three days.
DEDUPLICATION_MS = 7 * 86_400_000
# The prefix of deliveries' idempotency keys. Users' keys are printable, so they cannot collide.
IDEMPOTENCY_PREFIX = "\x1dhook"
REFUSAL_PREFIX = "this delivery is refused: "
INLINE_BYTES_MAX = 64 << 10  # Larger bodies are checked and parsed in a thread.


@dataclass
class HookCounts:
    """The deliveries to one hook that started no job. See `HookView`."""

    refused: int = 0
    refusal: str | None = None
    ignored: int = 0
    ignored_reason: str | None = None
    repeated: int = 0


class HookCountsByName(dict[str, HookCounts]):
    """The `HookCounts` of each hook, by name. They are not replicated, because an unauthenticated
    sender could otherwise fill the log."""

    def of(self, name: str) -> HookCounts:
        return self.setdefault(name, HookCounts())


def _hook_view(node: NodeParts, row: Hook) -> HookView:
    counts = node.singletons.of(HookCountsByName).get(row.name) or HookCounts()
    job, options = shown_job(decrypted(node, row))
    return HookView(
        name=without_tenant(row.name),
        sender=row.sender,
        path=f"/v1/hooks/{row.name}",
        job=job,
        events=list(row.events),
        has_old_secret=len(row.secrets) > 1,
        refused=counts.refused,
        refusal=counts.refusal,
        version=row.version,
        changed_at=time_field(row.changed_ms),
        deduplicate_by=options.deduplicate_by,
        headers=options.headers,
        ignored=counts.ignored,
        ignored_reason=counts.ignored_reason,
        repeated=counts.repeated,
        encoding=options.encoding,
    )


async def list_hooks(node: NodeParts, query: NamesQuery) -> Page[HookView]:
    return await page_of_rows(node, query, hooks(node.raft.state), partial(_hook_view, node))


def get_hook(node: NodeParts, name: str) -> HookView:
    return _hook_view(node, named_row(name, hooks(node.raft.state)))


async def put_hook(
    node: NodeParts, name: str, request: HookRequest, encryption: Encryption
) -> HookView:
    stored_name = with_tenant(name)
    table = hooks(node.raft.state)
    require_below_count_limit("hooks", stored_name, table.by_name, TRIGGER_RESOURCES_MAX)
    old = table.find(stored_name)
    with acting_for_owner(node, "" if old is None else old.tenant):
        row = _build_hook(node, stored_name, request, encryption)
    await propose(node, PutHook(row))
    node.singletons.of(HookCountsByName).pop(stored_name, None)
    return _hook_view(node, named_row(name, table))


def _build_hook(
    node: NodeParts, stored_name: str, request: HookRequest, encryption: Encryption
) -> Hook:
    """Validates a request and builds its `Hook`. Raises ProblemError."""
    sent_secrets = [each for each in (request.secret, request.old_secret) if each is not None]
    definition = validated_definition(node, request.job, f"{HOOK_TAG}{without_tenant(stored_name)}")
    if request.encoding and not is_charset(request.encoding):
        raise validation_error(
            "/encoding",
            f"The encoding {request.encoding!a} is not known. Use a name like windows-1252.",
        )
    options = TriggeredJobOptions(
        request.deduplicate_by, request.headers, encoding=request.encoding
    )
    job = encode_triggered_job(definition, options)
    secrets = tuple(OWN_REFERENCE.sub(_with_tenant_reference, each) for each in sent_secrets)
    row = Hook(
        name=stored_name,
        sender=request.sender,
        secrets=secrets,
        job=job,
        events=tuple(request.events),
        tenant=PRINCIPAL.get().tenant,
    )
    for secret in row.secrets:
        if len(secret) > SECRET_CHARACTERS_MAX:
            raise validation_error(
                "/secret",
                f"The webhook's secret has {len(secret):,} characters after the tenant's name is "
                f"added to each secret://name, and {SECRET_CHARACTERS_MAX:,} are allowed. Shorten "
                "it, or use fewer secret references.",
            )
        _resolve_secret(node, encryption, secret)
    return row


async def delete_hook(node: NodeParts, name: str) -> None:
    stored_name = with_tenant(name)
    await propose(node, DeleteHook(stored_name))
    node.singletons.of(HookCountsByName).pop(stored_name, None)


async def deliver(
    node: NodeParts, stored_name: str, headers: Headers, raw: bytes, encryption: Encryption
) -> tuple[HookDelivery, bool]:
    """Verifies a delivery and starts its job, unless it has done so before. Senders sign their
    headers too. Also returns whether the sender expects an empty reply."""
    row = hooks(node.raft.state).find(stored_name)
    if row is None:
        raise ProblemError("unknown_hook", f"no webhook is called {stored_name:.200}")
    row = decrypted(node, row)
    secrets = [_resolve_secret(node, encryption, each) for each in row.secrets]
    verify = partial(_verified, node, row, secrets, headers, raw)
    if len(raw) > INLINE_BYTES_MAX or "Content-Encoding" in headers:
        received, delivery, data = await asyncio.to_thread(verify)
    else:
        received, delivery, data = verify()
    counts = node.singletons.of(HookCountsByName).of(stored_name)
    if reason := _reason_to_ignore(row, delivery, data):
        outcome = _ignored_delivery(counts, reason, challenge=delivery.challenge)
    else:
        PRINCIPAL.set(submitting_principal("hook", row.name, row.tenant))
        outcome = await _start_job(node, row, received, delivery, counts)
    return outcome, delivery.empty_reply


def count_refusal(node: NodeParts, stored_name: str, problem: ProblemError) -> None:
    if hooks(node.raft.state).find(stored_name) is not None:
        counts = node.singletons.of(HookCountsByName).of(stored_name)
        counts.refused += 1
        counts.refusal = _escape_encryption_marks(problem.detail.removeprefix(REFUSAL_PREFIX))


def _verified(
    node: NodeParts, row: Hook, secrets: list[str], headers: Headers, raw: bytes
) -> tuple[IncomingWebhook, VerifiedDelivery, object]:
    """Decompresses the body, checks its signature and parses it. Raises ProblemError."""
    bytes_max = BODY_BYTES_MAX + node.settings.payload_max_bytes
    body = decompressed(raw, headers.get("Content-Encoding", ""), bytes_max)
    compressed = None if body is raw else raw
    encoding = decode_triggered_job(row).options.encoding
    received = IncomingWebhook(headers, body, node.clock.now_ms() / 1000, compressed, encoding)
    try:
        return received, verify_delivery(row.sender, secrets, received), received.data
    except VerificationError as error:
        raise ProblemError("unauthorized", f"{REFUSAL_PREFIX}{error}") from None


def _reason_to_ignore(row: Hook, delivery: VerifiedDelivery, data: object) -> str:
    """Returns why the hook does not want this delivery, or "" if it does. Raises ProblemError if
    the event name cannot be read, because the hook may want the delivery."""
    if delivery.is_test:
        return f"The event {delivery.event!r} only tests the address."
    if _is_wanted(row, delivery.event):
        return ""
    if not delivery.event and not isinstance(data, dict):
        raise ProblemError(
            "validation",
            "The webhook only accepts some events, but the body is not a readable JSON object, "
            "so the event name is unknown. Fix the body, or set the webhook without `events`.",
        )
    if not delivery.event:
        return "The delivery names no event, and the hook only accepts some events."
    return f"The event {delivery.event!r:.200} is not among the hook's events."


def _ignored_delivery(
    counts: HookCounts, reason: str, job_id: str | None = None, challenge: str | None = None
) -> HookDelivery:
    counts.ignored += 1
    counts.ignored_reason = _escape_encryption_marks(reason)
    return HookDelivery(job_id, False, challenge, reason)


def _escape_encryption_marks(reason: str) -> str:
    """Alters any text that looks like an encrypted value in the reason why a webhook started no
    job. The reason may quote the sender, whose text must never be decrypted as if it were stored.
    """
    return repaired_text(reason).replace(MARK.decode(), "qbox_")


async def _start_job(
    node: NodeParts,
    row: Hook,
    received: IncomingWebhook,
    delivery: VerifiedDelivery,
    counts: HookCounts,
) -> HookDelivery:
    definition, options = decode_triggered_job(row)
    headers = documented_headers(row.sender, received) if options.headers else None
    request = triggered_job_request(
        definition,
        delivery.event,
        received.data,
        f"{HOOK_TAG}{without_tenant(row.name)}",
        headers,
    )
    lacks_key = report_missing_key(node, f"hook {row.name}", definition, request)
    delivery_id = body_id(row.sender, received) if options.deduplicate_by == "body" else delivery.id
    key = _legacy_key(node, row, delivery) or _key_of(row, delivery_id)
    request = with_defaults(node, request)
    group = single_job_group(request, node.clock.now_ms(), node.settings)
    result = await submit_triggered(node, [group], key, [keys_and_notes_of(request)])
    job_id = submitted_ids(result)[0]
    if not job_id:
        return _ignored_delivery(
            counts, "Another job has the same key, and on_conflict is 'reject'."
        )
    if result.replayed:
        counts.repeated += 1
        reason = f"This repeats the delivery that started job {job_id}."
        view = views.job(node.raft.state, job_id)
        if view is not None and view.state == lifecycle.FAILED:
            (code,) = (await propose(node, RetryJobs([job_id]))).codes
            if code:
                detail = problem_from_rejection(Rejected(code)).detail
                reason += f" That job had failed and cannot be retried: {detail}"
            else:
                reason += " That job had failed, and runs again."
        return HookDelivery(str(job_id), False, reason=reason)
    if not result.count:
        reason = f"Job {job_id} has the same key, and on_conflict is {request.on_conflict!r}."
        return _ignored_delivery(counts, reason, str(job_id))
    reason = "The body lacks the field that the hook's `key` names, so the job has no key."
    return HookDelivery(str(job_id), True, reason=reason if lacks_key else None)


def _key_of(row: Hook, delivery_id: str) -> IdempotencyKey:
    if not delivery_id:
        return IdempotencyKey()
    digest = hashlib.sha256(delivery_id.encode(errors="replace")).hexdigest()
    return IdempotencyKey(f"{IDEMPOTENCY_PREFIX} {row.name} {digest}", ttl_ms=DEDUPLICATION_MS)


def _legacy_key(node: NodeParts, row: Hook, delivery: VerifiedDelivery) -> IdempotencyKey | None:
    """Returns the key under which an earlier release has stored the delivery, until that key
    expires. A repetition does not extend its life."""
    if not delivery.legacy_id:
        return None
    key = _key_of(row, delivery.legacy_id)
    return None if node.raft.state.tables.requests.get(key.key) is None else key


def _is_wanted(row: Hook, event: str) -> bool:
    return not row.events or any(
        event.startswith(each[:-1]) if each.endswith("*") else event == each for each in row.events
    )


def _resolve_secret(node: NodeParts, encryption: Encryption, secret: str) -> str:
    """Replaces `secret://` references with their values. Raises ProblemError for an unknown
    secret."""
    return fill_secrets_in_text(secret, lambda name: secret_value(node, encryption, name))


def _with_tenant_reference(reference: re.Match[str]) -> str:
    """Adds the caller's tenant prefix to a `secret://` reference, which binds it to that tenant."""
    return f"secret://{with_tenant(reference[1])}"

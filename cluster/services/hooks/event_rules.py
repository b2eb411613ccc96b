"""Stores the rules that start a job whenever a matching event is sent, and applies them.

A rule starts jobs with the task's current defaults. However, a rule that was stored with an API key
for some queues keeps the queue that it had then.

Only operators and admins can delete a rule. An API key that may not see payloads gets `null` in
place of a rule's `when` values and the payloads of its follow-up jobs.
"""

from collections.abc import Iterable
from functools import partial

import msgspec
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.command_encryption import queues_in
from cluster.actors.payloads.tenant_key_cache import tenant_of
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.hooks.views import event_rule_table
from cluster.machine.stored.cells.tables import HOME
from cluster.machine.stored.hooks.commands import DeleteRule, PutRule
from cluster.machine.stored.hooks.rows import Event, Rule
from cluster.machine.stored.workflows.output_conditions import Condition, unmet_conditions
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.named_rows import named_row, page_of_rows
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.queue_scope import follow_up_queues, require_queue_access
from cluster.services.access.quota_enforcement import (
    TRIGGER_RESOURCES_MAX,
    require_below_count_limit,
)
from cluster.services.access.resource_owners import acting_for_owner
from cluster.services.access.role_permissions import OPERATE_TENANT
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import check_label, validation_error
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.times import time_field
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
from cluster.services.hooks.webhook_body_parsing import lenient_json
from cluster.services.jobs.declared_task_defaults import (
    key_scope_queues,
    with_defaults,
    with_defaults_within,
)
from cluster.services.jobs.description_and_metadata import keys_and_notes_of
from cluster.services.jobs.request_to_job_groups import single_job_group
from cluster.services.jobs.shard_placement import Shards, home_task_in
from cluster.services.jobs.submission import IdempotencyKey, submitted_ids
from cluster.services.manifests.ownership import require_deletable, require_replaceable
from quorate.wire.base import Page
from quorate.wire.event_rules import RuleRequest, RuleView
from quorate.wire.parsing.encoded_attributes import RULE_TAG, queue_scoped_key
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX, LogicalTimeRequest
from quorate.wire.parsing.value_types import envelope_types
from quorate.wire.schedule_logical_time import quote_placeholders
from quorate.wire.shard_rules import decoded_definition
from quorate.wire.workflows import Condition as ConditionView

# The prefix of idempotency keys for retained events. Users' keys are printable, so they cannot
# collide.
IDEMPOTENCY_PREFIX = "\x1drule"
KEY_TTL_EXTRA_MS = 60_000  # How much longer than its event an idempotency key is kept.
RETAINED_EVENTS_MAX = 1_000  # The most retained events that a new rule starts jobs for.

_packed = msgspec.msgpack.encode


def _rule_view(node: NodeParts, row: Rule) -> RuleView:
    """Describes a rule. Condition values are hidden from keys that may not see payloads."""
    row, sees_values = decrypted(node, row), PRINCIPAL.get().sees_payloads
    when = [
        ConditionView(each.comparison, each.value if sees_values else None, each.pointer)
        for each in row.when
    ]
    job, _ = shown_job(row)
    return RuleView(
        name=without_tenant(row.name),
        event=without_tenant(row.event),
        job=job,
        when=when,
        version=row.version,
        changed_at=time_field(row.changed_ms),
    )


async def list_rules(node: NodeParts, query: NamesQuery) -> Page[RuleView]:
    table = event_rule_table(node.raft.state)
    return await page_of_rows(node, query, table, partial(_rule_view, node))


def get_rule(node: NodeParts, name: str) -> RuleView:
    return _rule_view(node, named_row(name, event_rule_table(node.raft.state)))


async def put_rule(node: NodeParts, name: str, request: RuleRequest) -> RuleView:
    stored_name = with_tenant(name)
    table = event_rule_table(node.raft.state)
    if len(request.event.removesuffix("*")) > LABEL_CHARACTERS_MAX:
        raise validation_error(
            "/event", f"No event can have this name: use at most {LABEL_CHARACTERS_MAX} characters."
        )
    old = table.find(stored_name)
    is_operator = PRINCIPAL.get().may(OPERATE_TENANT)
    with acting_for_owner(node, old.tenant if old is not None and is_operator else ""):
        row = changed_rule(node, stored_name, request)
    if row is not None:
        require_replaceable(node, "rule", stored_name)
        await propose(node, PutRule(row))
    if request.past:
        await _start_for_retained_events(node, stored_name)
    return _rule_view(node, named_row(name, table))


def changed_rule(node: NodeParts, name: str, request: RuleRequest) -> Rule | None:
    """Returns the row that stores a rule, or None if it is stored already. Raises ProblemError."""
    table, principal = event_rule_table(node.raft.state), PRINCIPAL.get()
    old = table.find(name)
    if queues := key_scope_queues():
        request.job = with_defaults(node, request.job, only=("queue",))
    # `validated_definition` checks the queues of follow-up jobs.
    require_queue_access(with_tenant(request.job.queue or "default"))
    if not principal.may(OPERATE_TENANT):
        require_own_rule(node, name, old)
    require_below_count_limit("rules", name, table.by_name, TRIGGER_RESOURCES_MAX)
    definition = validated_definition(node, request.job, f"{RULE_TAG}{without_tenant(name)}")
    # The jobs of a tenant's rule always have their unique keys per queue.
    is_confined = bool(principal.queues) and not principal.tenant
    options = TriggeredJobOptions(
        keys_per_queue=is_confined and request.job.key is not None, queues=queues
    )
    job = encode_triggered_job(definition, options)
    when = tuple(Condition(each.pointer, each.op, each.value) for each in request.when)
    row = Rule(name, with_tenant(check_label(request.event, "/event")), job, when, principal.tenant)
    if old is None:
        return row
    if _is_stored(node, old, row):
        return None
    is_same_match = (old.event, decrypted(node, old).when) == (row.event, row.when)
    return replace(row, since_ms=old.began_ms) if is_same_match else row


def _is_stored(node: NodeParts, old: Rule, new: Rule) -> bool:
    """Returns whether storing would change nothing. Workers send their rules at every start. A rule
    from before its tenant was encrypted is stored again, which encrypts it."""
    readable = decrypted(node, old)
    # The encodings are compared because 1 equals True in Python, but not in a condition.
    if _packed(replace(readable, version=0, changed_ms=0, since_ms=0)) != _packed(new):
        return False
    return readable != old or node.proposer.sealer.command(PutRule(new)) == PutRule(new)


def require_own_rule(node: NodeParts, name: str, old: Rule | None) -> None:
    """Checks that a worker's key, or a key restricted to queues, may store this rule. Raises
    ProblemError if the rule belongs to another tenant, or starts jobs in queues that the key may
    not use."""
    principal = PRINCIPAL.get()
    is_tenants_name = prefix_owner(name) in directory.tenants(node.raft.state)
    if is_tenants_name and not principal.tenant:
        raise ProblemError(
            "forbidden",
            f"The rule name {name!r} belongs to the tenant {prefix_owner(name)}. Use a key of that "
            "tenant, or give the rule another id.",
        )
    if old is None:
        return
    queues = queues_in(decode_triggered_job(decrypted(node, old)).definition)
    if old.tenant != principal.tenant or not all(
        principal.sees(with_tenant(queue)) for queue in queues
    ):
        raise ProblemError(
            "forbidden",
            f"The rule {without_tenant(name)!r} exists, and starts jobs in queues that this "
            "key is not for. "
            "Give your rule another id, or ask an operator to delete the existing rule.",
        )


async def delete_rule(node: NodeParts, name: str) -> None:
    stored_name = with_tenant(name)
    require_deletable(node, "rule", stored_name)
    await propose(node, DeleteRule(stored_name))


def rules_for(node: NodeParts, event: str) -> list[Rule]:
    """Returns the rules of the caller's tenant that match this event name."""
    tenant = PRINCIPAL.get().tenant
    table = event_rule_table(node.raft.state)
    return [row for row in table.rows() if row.tenant == tenant and _matches_event(row, event)]


def match_rules(node: NodeParts, candidates: Iterable[Rule], payload: bytes) -> list[Rule]:
    """Returns the rules whose conditions hold for this payload. Always ask this function, because
    the values in `Rule.when` may be encrypted. Raises DataKeyMissing."""
    rows = [*candidates]
    if not any(row.when for row in rows):
        return rows
    # One unreadable number, such as 1e999, must not make all conditions fail.
    readable = encode_json(lenient_json(payload))
    return [row for row in rows if not unmet_conditions([*decrypted(node, row).when], readable)]


async def start_jobs(
    node: NodeParts,
    matched_rules: Iterable[Rule],
    event: str,
    payload: bytes,
    types: str,
    key: IdempotencyKey,
    logical_time: LogicalTimeRequest | None = None,
) -> list[str]:
    """Starts the jobs of the matching rules in one submission, and returns their ids. `key` is the
    idempotency key of the event's request, so a retry starts nothing more. If this raises
    ProblemError, no job was started."""
    matched_rules = [decrypted(node, row) for row in match_rules(node, matched_rules, payload)]
    if (shards := Shards.of(node)) is not None and shards.own_cell != HOME:
        # Every cell stores the rules of a sharded application, and only `home` applies them.
        matched_rules = [
            row
            for row in matched_rules
            if row.tenant or not home_task_in(shards, decoded_definition(row.job))
        ]
    if not matched_rules:
        return []
    principal, body, groups, keys = PRINCIPAL.get(), msgspec.Raw(payload), [], []
    try:
        for row in matched_rules:
            PRINCIPAL.set(submitting_principal("rule", row.name, row.tenant))
            definition, options = decode_triggered_job(row)
            request = triggered_job_request(
                definition,
                without_tenant(event),
                body,
                f"{RULE_TAG}{without_tenant(row.name)}",
            )
            if types:
                request.payload_types = envelope_types(types)
            report_missing_key(node, f"rule {row.name}", definition, request)
            if logical_time is not None and request.payload is not msgspec.UNSET:
                request.logical_time = logical_time
                request.payload = msgspec.Raw(quote_placeholders(bytes(request.payload)))
            request = with_defaults_within(node, request, options.queues)
            if options.keys_per_queue and request.unique_key is not None:
                request.unique_key = queue_scoped_key(
                    request.queue or "default", request.unique_key
                )
            groups.append(single_job_group(request, node.clock.now_ms(), node.settings))
            if not all(map(principal.sees, (groups[-1].spec.queue, *follow_up_queues(groups[-1])))):
                raise ProblemError(
                    "forbidden",
                    f"Rule {without_tenant(row.name)!r} would start a job for this event in "
                    "a queue that "
                    "this key is not for. Nothing was sent. Use a key that includes the "
                    "rule's queues.",
                )
            keys.append(keys_and_notes_of(request))
        return [*map(str, submitted_ids(await submit_triggered(node, groups, key, keys)))]
    finally:
        PRINCIPAL.set(principal)


async def start_for_new_rules(
    node: NodeParts, earlier_rules: Iterable[Rule], event: Event
) -> list[str]:
    """Starts the jobs of rules that were stored while the event was being committed.
    `earlier_rules` holds the rules from before. A new rule that asks for past events may have
    searched for them before this event was stored."""
    names, job_ids = {row.name for row in earlier_rules}, list[str]()
    for row in rules_for(node, event.name):
        if row.name not in names and row.began_ms <= event.sent_ms:
            try:
                job_ids += await _start_for_retained_event(node, row, event)
            except ProblemError as problem:
                # The event is already delivered. Treat it as sent before a rule that the caller may
                # not trigger.
                if problem.code != "forbidden":
                    raise
    return job_ids


async def _start_for_retained_events(node: NodeParts, name: str) -> None:
    """Starts the rule's jobs for retained events that were sent before the rule existed."""
    row = event_rule_table(node.raft.state).find(name)
    if row is None:
        return
    tenants = () if row.tenant else directory.tenants(node.raft.state)
    retained = [
        each
        for each in node.raft.state.tables.events.rows()
        if each.sent_ms <= row.began_ms
        and not each.is_overdue
        and _matches_event(row, each.name)
        and tenant_of(each.name) not in tenants
    ]
    for event in retained[-RETAINED_EVENTS_MAX:]:
        await _start_for_retained_event(node, row, event)


async def _start_for_retained_event(node: NodeParts, row: Rule, event: Event) -> list[str]:
    """Starts the rule's job for a retained event, at most once while the event is retained."""
    ttl_ms = max(event.expires_ms - node.raft.state.now_ms, 0) + KEY_TTL_EXTRA_MS
    key = IdempotencyKey(
        f"{IDEMPOTENCY_PREFIX} {row.name} {event.name} {event.sent_ms}", ttl_ms=ttl_ms
    )
    return await start_jobs(
        node, [row], event.name, decrypt_payload(node, bytes(event.payload)), event.types, key
    )


def _matches_event(row: Rule, event: str) -> bool:
    return event.startswith(row.event[:-1]) if row.event.endswith("*") else event == row.event

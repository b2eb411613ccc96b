"""/v1/rules: rules that start a job whenever a matching event is sent."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from cluster.actors.payloads.command_encryption import queues_in
from cluster.actors.payloads.tenant_key_cache import tenant_of
from cluster.actors.services_for_api import Services
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.queue_scope import follow_up_queues, require_queue_access
from cluster.api.access.quota_enforcement import TRIGGER_RESOURCES_MAX, require_below_count_limit
from cluster.api.access.response_decryption import decrypt_payload
from cluster.api.access.role_permissions import DEFINE_QUEUE, OPERATE_TENANT, READ_TENANT
from cluster.api.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.api.applications.ownership import require_deletable, require_replaceable
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, ReadQuery, Routes
from cluster.api.errors import ProblemError
from cluster.api.hooks.triggered_jobs import (
    TriggeredJobOptions,
    decode_triggered_job,
    decrypted,
    encode_triggered_job,
    job_for_response,
    report_missing_key,
    submit_triggered,
    submitting_principal,
    triggered_job_request,
    validated_definition,
)
from cluster.api.hooks.webhook_body_parsing import lenient_json
from cluster.api.http.request_body_decoding import encode_json
from cluster.api.job_rendering import time_field
from cluster.api.jobs.declared_task_defaults import (
    key_scope_queues,
    with_defaults,
    with_defaults_within,
)
from cluster.api.jobs.description_and_metadata import keys_and_notes_of
from cluster.api.jobs.name_validation import check_label, validation_error
from cluster.api.jobs.request_to_job_groups import single_job_group
from cluster.api.jobs.shard_placement import Shards, home_task_in
from cluster.api.jobs.write_route_helpers import IdempotencyKey, propose, submitted_ids
from cluster.api.pagination import NamesQuery, page_of_rows, row_named_in_url
from cluster.machine.access import views as access_views
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.cells import HOME
from cluster.machine.event_rules import DeleteRule, PutRule, Rule, event_rule_table
from cluster.machine.published_event_table import Event
from cluster.machine.workflows.output_conditions import Condition, unmet_conditions
from quorate.wire.base import Page
from quorate.wire.event_rules import RuleRequest, RuleView
from quorate.wire.parsing.encoded_attributes import RULE_TAG, queue_scoped_key
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX, Label, LogicalTimeRequest
from quorate.wire.schedule_logical_time import quote_placeholders
from quorate.wire.shard_rules import decoded_definition
from quorate.wire.workflows import Condition as ConditionView

# The prefix of idempotency keys for retained events. Users' keys are printable, so they cannot
# collide.
IDEMPOTENCY_PREFIX = "\x1drule"
KEY_TTL_EXTRA_MS = 60_000  # How much longer than its event an idempotency key is kept.
RETAINED_EVENTS_MAX = 1_000  # The most retained events that a new rule starts jobs for.

_packed = msgspec.msgpack.encode

routes = Routes("events", cells=Cells.NAMED)
# The name must fit into the tag that each job gets.
NewName = Annotated[
    str, msgspec.Meta(min_length=1, max_length=LABEL_CHARACTERS_MAX - len(RULE_TAG))
]
ITEM_ROUTE: dict[str, Any] = {"path": "/v1/rules/{name}", "path_parameters": {"name": Label}}


def _answer(services: Services, row: Rule) -> RuleView:
    """Builds a rule's response. Condition values are hidden from keys that may not see payloads."""
    row, sees_values = decrypted(services, row), PRINCIPAL.get().sees_payloads
    when = [
        ConditionView(each.comparison, each.value if sees_values else None, each.pointer)
        for each in row.when
    ]
    job, _ = job_for_response(row)
    return RuleView(
        without_tenant(row.name),
        without_tenant(row.event),
        job,
        when,
        row.version,
        time_field(row.changed_ms),
    )


@routes.add("GET", "/v1/rules", "List the rules by name", need=READ_TENANT)
async def list_rules(call: ApiRequest[None, NamesQuery]) -> Page[RuleView]:
    services = call.services
    return await page_of_rows(
        call, event_rule_table(services.raft.state), partial(_answer, services)
    )


@routes.add("GET", summary="Show a rule", need=READ_TENANT, **ITEM_ROUTE)
async def get_rule(call: ApiRequest[None, ReadQuery]) -> RuleView:
    return _answer(
        call.services, row_named_in_url(call, event_rule_table(call.services.raft.state))
    )


@routes.add(
    "PUT",
    summary="Create or replace a rule",
    need=DEFINE_QUEUE,
    path=ITEM_ROUTE["path"],
    path_parameters={"name": NewName},
)
async def put_rule(call: ApiRequest[RuleRequest, Query]) -> RuleView:
    """Each matching event that is sent afterwards starts the rule's job. A queue-scoped key can
    only store and replace rules whose jobs, including follow-up jobs, are all in its queues."""
    request, name, services = call.body, with_tenant(call.path("name")), call.services
    table = event_rule_table(services.raft.state)
    if len(request.event.removesuffix("*")) > LABEL_CHARACTERS_MAX:
        raise validation_error(
            "/event", f"No event can have this name: use at most {LABEL_CHARACTERS_MAX} characters."
        )
    if (row := changed_rule(services, name, request)) is not None:
        require_replaceable(services, "rule", name)
        await propose(services, PutRule(row))
    if request.past:
        await _start_for_retained_events(services, name)
    return _answer(services, row_named_in_url(call, table))


def changed_rule(services: Services, name: str, request: RuleRequest) -> Rule | None:
    """Returns the row that stores a rule, or None if it is stored already. Raises ProblemError."""
    table, principal = event_rule_table(services.raft.state), PRINCIPAL.get()
    old = table.find(name)
    if queues := key_scope_queues():
        request.job = with_defaults(services, request.job, only=("queue",))
    # `validated_definition` checks the queues of follow-up jobs.
    require_queue_access(with_tenant(request.job.queue or "default"))
    if not principal.may(OPERATE_TENANT):
        require_own_rule(services, name, old)
    require_below_count_limit("rules", name, table.by_name, TRIGGER_RESOURCES_MAX)
    definition = validated_definition(services, request.job, f"{RULE_TAG}{without_tenant(name)}")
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
    if _is_stored(services, old, row):
        return None
    is_same_match = (old.event, decrypted(services, old).when) == (row.event, row.when)
    return replace(row, since_ms=old.began_ms) if is_same_match else row


def _is_stored(services: Services, old: Rule, new: Rule) -> bool:
    """Returns whether storing would change nothing. Workers send their rules at every start. A rule
    from before its tenant was encrypted is stored again, which encrypts it."""
    readable = decrypted(services, old)
    # The encodings are compared because 1 equals True in Python, but not in a condition.
    if _packed(replace(readable, version=0, changed_ms=0, since_ms=0)) != _packed(new):
        return False
    return readable != old or services.proposer.sealer.command(PutRule(new)) == PutRule(new)


def require_own_rule(services: Services, name: str, old: Rule | None) -> None:
    """Checks that a worker's key, or a key restricted to queues, may store this rule. Raises
    ProblemError if the rule belongs to another tenant, or starts jobs in queues that the key may
    not use."""
    principal = PRINCIPAL.get()
    is_tenants_name = prefix_owner(name) in access_views.tenants(services.raft.state)
    if is_tenants_name and not principal.tenant:
        raise ProblemError(
            "forbidden",
            f"The rule name {name!r} belongs to the tenant {prefix_owner(name)}. Use a key of that "
            "tenant, or give the rule another id.",
        )
    if old is None:
        return
    queues = queues_in(decode_triggered_job(decrypted(services, old)).definition)
    if old.tenant != principal.tenant or not all(
        principal.sees(with_tenant(queue)) for queue in queues
    ):
        raise ProblemError(
            "forbidden",
            f"The rule {without_tenant(name)!r} exists, and starts jobs in queues that this "
            "key is not for. "
            "Give your rule another id, or ask an operator to delete the existing rule.",
        )


@routes.add("DELETE", summary="Delete a rule", need=OPERATE_TENANT, **ITEM_ROUTE)
async def delete_rule(call: ApiRequest[None, Query]) -> None:
    name = with_tenant(call.path("name"))
    require_deletable(call.services, "rule", name)
    await propose(call.services, DeleteRule(name))


# -- events --------------------------------------------------------------------------------------


def rules_for(services: Services, event: str) -> list[Rule]:
    """Returns the rules of the caller's tenant that match this event name."""
    tenant = PRINCIPAL.get().tenant
    table = event_rule_table(services.raft.state)
    return [row for row in table.rows() if row.tenant == tenant and _matches_event(row, event)]


def match_rules(services: Services, candidates: Iterable[Rule], payload: bytes) -> list[Rule]:
    """Returns the rules whose conditions hold for this payload. Always ask this function, because
    the values in `Rule.when` may be encrypted. Raises KeyMissing."""
    rows = [*candidates]
    if not any(row.when for row in rows):
        return rows
    # One unreadable number, such as 1e999, must not make all conditions fail.
    readable = encode_json(lenient_json(payload))
    return [row for row in rows if not unmet_conditions([*decrypted(services, row).when], readable)]


async def start_jobs(
    services: Services,
    matched_rules: Iterable[Rule],
    event: str,
    payload: bytes,
    key: IdempotencyKey,
    logical_time: LogicalTimeRequest | None = None,
) -> list[str]:
    """Starts the jobs of the matching rules in one submission, and returns their ids. `key` is the
    idempotency key of the event's request, so a retry starts nothing more. If this raises
    ProblemError, no job was started."""
    matched_rules = [
        decrypted(services, row) for row in match_rules(services, matched_rules, payload)
    ]
    if (shards := Shards.of(services)) is not None and shards.own_cell != HOME:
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
                definition, without_tenant(event), body, f"{RULE_TAG}{without_tenant(row.name)}"
            )
            report_missing_key(services, f"rule {row.name}", definition, request)
            if logical_time is not None and request.payload is not msgspec.UNSET:
                request.logical_time = logical_time
                request.payload = msgspec.Raw(quote_placeholders(bytes(request.payload)))
            request = with_defaults_within(services, request, options.queues)
            if options.keys_per_queue and request.unique_key is not None:
                request.unique_key = queue_scoped_key(
                    request.queue or "default", request.unique_key
                )
            groups.append(single_job_group(request, services.clock.now_ms(), services.settings))
            if not all(map(principal.sees, (groups[-1].spec.queue, *follow_up_queues(groups[-1])))):
                raise ProblemError(
                    "forbidden",
                    f"Rule {without_tenant(row.name)!r} would start a job for this event in "
                    "a queue that "
                    "this key is not for. Nothing was sent. Use a key that includes the "
                    "rule's queues.",
                )
            keys.append(keys_and_notes_of(request))
        return [*map(str, submitted_ids(await submit_triggered(services, groups, key, keys)))]
    finally:
        PRINCIPAL.set(principal)


async def start_for_new_rules(
    services: Services, earlier_rules: Iterable[Rule], event: Event
) -> list[str]:
    """Starts the jobs of rules that were stored while the event was being committed.
    `earlier_rules` holds the rules from before. A new rule that asks for past events may have
    searched for them before this event was stored."""
    names, job_ids = {row.name for row in earlier_rules}, list[str]()
    for row in rules_for(services, event.name):
        if row.name not in names and row.began_ms <= event.sent_ms:
            try:
                job_ids += await _start_for_retained_event(services, row, event)
            except ProblemError as problem:
                # The event is already delivered. Treat it as sent before a rule that the caller may
                # not trigger.
                if problem.code != "forbidden":
                    raise
    return job_ids


async def _start_for_retained_events(services: Services, name: str) -> None:
    """Starts the rule's jobs for retained events that were sent before the rule existed."""
    row = event_rule_table(services.raft.state).find(name)
    if row is None:
        return
    tenants = () if row.tenant else access_views.tenants(services.raft.state)
    retained = [
        each
        for each in services.raft.state.tables.events.rows()
        if each.sent_ms <= row.began_ms
        and _matches_event(row, each.name)
        and tenant_of(each.name) not in tenants
    ]
    for event in retained[-RETAINED_EVENTS_MAX:]:
        await _start_for_retained_event(services, row, event)


async def _start_for_retained_event(services: Services, row: Rule, event: Event) -> list[str]:
    """Starts the rule's job for a retained event, at most once while the event is retained."""
    ttl_ms = max(event.expires_ms - services.raft.state.now_ms, 0) + KEY_TTL_EXTRA_MS
    key = IdempotencyKey(
        f"{IDEMPOTENCY_PREFIX} {row.name} {event.name} {event.sent_ms}", ttl_ms=ttl_ms
    )
    return await start_jobs(
        services, [row], event.name, decrypt_payload(services, bytes(event.payload)), key
    )


def _matches_event(row: Rule, event: str) -> bool:
    return event.startswith(row.event[:-1]) if row.event.endswith("*") else event == row.event

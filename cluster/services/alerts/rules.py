"""Validates and stores alert rules, and acknowledges their incidents."""

from collections.abc import Iterator, Sequence
from typing import Annotated

import msgspec
from msgspec import Meta, Raw
from msgspec.structs import replace

from cluster.actors.alerts.conditions_and_transitions import (
    SCOPES,
    WATCHES,
    WILDCARD,
    AlertMetric,
    describe_scope,
)
from cluster.actors.alerts.incident_commands import acknowledge_command, deletion_commands
from cluster.actors.alerts.schedule_health import without_cause
from cluster.actors.alerts.watched_values import RUN_FAILED
from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.alerts.channels import channels
from cluster.machine.reducers.alerts.checkins import checkins
from cluster.machine.reducers.alerts.views import alerts, escalations, incident_responses, incidents
from cluster.machine.stored.alerts.commands import SetAlert, SetEscalatingAlert
from cluster.machine.stored.alerts.rows import Alert, Incident
from cluster.projections.outcome_counts_for_alerts import TENANT_TASK
from cluster.services.access.named_rows import page_of_rows
from cluster.services.access.payload_redaction import may_see_errors
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.quota_enforcement import require_below_count_limit
from cluster.services.access.resource_owners import acting_for_owner
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.decoding import BodyDecoder, encode_json
from cluster.services.base.errors import ProblemError
from cluster.services.base.job_ids import job_id_of
from cluster.services.base.list_search import SearchText, matches
from cluster.services.base.name_validation import validation_error
from cluster.services.base.named_writes import refuse_overwrite, write_lock
from cluster.services.base.pagination import (
    NamesQuery,
    make_cursor,
    parse_cursor,
)
from cluster.services.base.parameters import PageQuery
from cluster.services.base.times import time_field, to_ms
from cluster.services.jobs.rendering import seconds_or_none
from quorate.wire import alerts as wire
from quorate.wire.alerts import AlertView, EscalationView, IncidentView
from quorate.wire.base import Page
from quorate.wire.cross_field_rules import GIVEN, NULL, FieldRule, FieldRules, Schema, object_schema
from quorate.wire.template_parameters import number_text

OPEN_SHOWN = 20


def _alert_schemas(name: str, watch: AlertMetric) -> Iterator[Schema]:
    """Yields the JSON schemas of valid alerts on this metric, one per scope. `_build_alert` applies
    the further rules for tenants."""
    fields: dict[str, Schema] = {
        **dict.fromkeys(SCOPES, NULL),
        "limit": {"minimum": watch.least, "maximum": watch.most},
        "watch": {"const": name},
    }
    if not watch.window_ms:
        fields["window_seconds"] = NULL
    subject_schema = GIVEN if watch.each else {"allOf": [GIVEN, {"not": {"const": WILDCARD}}]}
    for scope in watch.scopes:
        yield object_schema({**fields, scope: subject_schema}, "watch", scope)
    if watch.is_subject_optional:
        yield object_schema(fields, "watch")


WATCHED = [{"anyOf": list(_alert_schemas(name, watch))} for name, watch in WATCHES.items()]


class AlertRequest(wire.AlertRequest, forbid_unknown_fields=True):
    __doc__ = wire.AlertRequest.__doc__

    RULES = FieldRules(FieldRule(lambda _: None, lambda _: {"anyOf": WATCHED}))


class IncidentsQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    open: Annotated[bool, Meta(description="Leaves out the resolved incidents.")] = False
    search: SearchText = ""


_request_decoder: BodyDecoder[AlertRequest] = BodyDecoder(AlertRequest, False)


def incident_text(row: Incident) -> str:
    """Returns an incident's text without the parts that the caller may not read."""
    quotes_output = row.text.startswith(f"{RUN_FAILED}: ")  # the message of a check-in
    text = RUN_FAILED if quotes_output and not PRINCIPAL.get().sees_payloads else row.text
    return text if may_see_errors() else without_cause(text)


def _incident_view(node: NodeParts, row: Incident) -> IncidentView:
    response = incident_responses(node.raft.state).of(row.id)
    # The notification jobs belong to the cluster.
    job_ids = () if PRINCIPAL.get().tenant else row.job_ids
    text = incident_text(row)
    reason = incident_text(replace(row, text=row.reason))
    knows_quiet_period = node.raft.is_leader and not row.over_ms
    clear_ms = node.incidents_clear_since_ms.get(row.id, 0) if knows_quiet_period else 0
    return IncidentView(
        id=str(row.id),
        alert=without_tenant(row.alert),
        subject=without_tenant(row.subject) or None,
        text=text,
        began_at=time_field(row.began_ms),
        fired_at=time_field(row.fired_ms),
        told_at=time_field(row.notified_ms),
        over_at=time_field(row.over_ms),
        job_ids=list(map(str, job_ids)),
        acknowledged_at=time_field(response.acknowledged_ms),
        acknowledged_by=response.acknowledged_by or None,
        escalated_at=time_field(response.escalated_ms),
        reason=reason or None,
        clear_since=time_field(clear_ms),
        fires_at=time_field(_fires_ms(node, row)),
    )


def _fires_ms(node: NodeParts, row: Incident) -> int:
    """Returns when a pending incident is due to fire, or 0 for any other incident."""
    alert: Alert | None = alerts(node.raft.state).by_name.get(row.alert)
    if alert is None or row.fired_ms or row.over_ms:
        return 0
    return row.began_ms + alert.for_ms


def _open_incidents_by_alert(node: NodeParts) -> dict[str, list[Incident]]:
    """Returns the open incidents by alert name."""
    found: dict[str, list[Incident]] = {}
    table = incidents(node.raft.state)
    for (name, _), incident_id in table.open.items():
        found.setdefault(name, []).append(table.by_id[incident_id])
    return found


def _alert_view(node: NodeParts, row: Alert, open_incidents: Sequence[Incident]) -> AlertView:
    escalation_row = escalations(node.raft.state).find(row.name)
    escalation = None
    if escalation_row is not None:
        escalation = EscalationView(
            escalation_row.after_ms / 1000, list(map(without_tenant, escalation_row.notify))
        )
    subject = without_tenant(row.subject) or None
    queue, task, schedule, checkin, problem = (
        subject if describe_scope(row.scope) == each else None for each in SCOPES
    )
    return AlertView(
        name=without_tenant(row.name),
        watch=row.watch,
        limit=row.limit,
        queue=queue,
        task=task,
        schedule=schedule,
        window_seconds=seconds_or_none(row.window_ms),
        for_seconds=row.for_ms / 1000,
        quiet_seconds=row.quiet_ms / 1000,
        notify=list(map(without_tenant, row.notify)),
        note=row.note,
        changed_at=time_field(row.changed_ms),
        open=len(open_incidents),
        incidents=[_incident_view(node, each) for each in open_incidents[:OPEN_SHOWN]],
        checkin=checkin,
        escalation=escalation,
        problem=problem,
        pending=sum(not each.fired_ms for each in open_incidents),
    )


def _find_alert(node: NodeParts, name: str) -> Alert:
    row: Alert | None = alerts(node.raft.state).by_name.get(with_tenant(name))
    if row is None:
        raise ProblemError("unknown_alert", f"no alert is called {name:.200}")
    return row


async def list_alerts(node: NodeParts, query: NamesQuery) -> Page[AlertView]:
    open_incidents = _open_incidents_by_alert(node)
    return await page_of_rows(
        node,
        query,
        alerts(node.raft.state),
        lambda row: _alert_view(node, row, open_incidents.get(row.name, ())),
    )


def get_alert(node: NodeParts, name: str) -> AlertView:
    row = _find_alert(node, name)
    return _alert_view(node, row, _open_incidents_by_alert(node).get(row.name, ()))


async def put_alert(
    node: NodeParts, name: str, request: AlertRequest, *, may_only_create: bool
) -> AlertView:
    async with write_lock(node, "alert", with_tenant(name)):
        if with_tenant(name) in alerts(node.raft.state).by_name:
            refuse_overwrite(may_only_create, f"the alert {name!r}")
        return await _store(node, name, request)


async def change_alert(node: NodeParts, name: str, changes: dict[str, Raw]) -> AlertView:
    """Changes the given fields of an alert. A field that is null gets its default."""
    async with write_lock(node, "alert", with_tenant(name)):
        old = _alert_view(node, _find_alert(node, name), ())
        return await _store(node, name, _changed_request(old, changes))


def _changed_request(old: AlertView, changes: dict[str, Raw]) -> AlertRequest:
    """Returns the definition of an alert with these changes. Raises ProblemError."""
    names = AlertRequest.__struct_fields__
    fields = {name: getattr(old, name) for name in names}
    resets = {name for name in names if name in changes and bytes(changes[name]) == b"null"}
    if any(name in changes and name not in resets for name in SCOPES):
        fields.update(dict.fromkeys(SCOPES))
    if "watch" in changes and bytes(changes["watch"]) != msgspec.json.encode(old.watch):
        fields["window_seconds"] = None  # The window belongs to the old metric.
    fields.update(changes)
    kept = {name: value for name, value in fields.items() if name not in resets}
    return _request_decoder.decode(encode_json(kept), None)


async def _store(node: NodeParts, name: str, request: AlertRequest) -> AlertView:
    state, stored_name = node.raft.state, with_tenant(name)
    row = _build_alert(node, stored_name, request)
    require_below_count_limit("alerts", stored_name, alerts(state).by_name)
    old: Alert | None = alerts(state).by_name.get(stored_name)
    if old is not None and (old.scope, old.subject) == (row.scope, row.subject):
        row = replace(row, succeeded_ms=old.succeeded_ms)
    await propose(node, _command(node, row, request.escalation))
    stored = alerts(state).by_name.get(stored_name) or row
    return _alert_view(node, stored, _open_incidents_by_alert(node).get(stored_name, ()))


async def delete_alert(node: NodeParts, name: str) -> None:
    async with write_lock(node, "alert", with_tenant(name)):
        row = _find_alert(node, name)
        if resolutions := deletion_commands(node.raft.state, row):
            await node.proposer.propose_all(resolutions)
        await propose(node, SetAlert(row.name))


def list_incidents(node: NodeParts, query: IncidentsQuery) -> Page[IncidentView]:
    limit, cursor, prefix = query.limit, query.cursor, PRINCIPAL.get().prefix
    before = parse_cursor(cursor, b"i", int) if cursor else None
    rows = [
        row
        for row in reversed(list(incidents(node.raft.state).rows()))
        if (before is None or row.id < before)
        and row.alert.startswith(prefix)
        and not (query.open and row.over_ms)
        and matches(query.search, f"{without_tenant(row.alert)} {without_tenant(row.subject)}")
    ]
    next_cursor = make_cursor(b"i%d" % rows[limit - 1].id) if len(rows) > limit else None
    return Page[IncidentView]([_incident_view(node, row) for row in rows[:limit]], next_cursor)


async def acknowledge_incident(node: NodeParts, incident_id: str) -> IncidentView:
    row = _find_incident(node, incident_id)
    if row.fired_ms and not row.over_ms and not _is_acknowledged(node, row):
        by = PRINCIPAL.get().label or "somebody without a key"
        await node.proposer.propose(acknowledge_command(node.raft.state, row, by))
        row = _find_incident(node, incident_id)
    if not _is_acknowledged(node, row):
        why = "is already resolved" if row.over_ms else "has not fired yet"
        raise ProblemError(
            "conflict", f"alert incident {row.id} {why}, so it cannot be acknowledged"
        )
    return _incident_view(node, row)


def _is_acknowledged(node: NodeParts, row: Incident) -> bool:
    return bool(incident_responses(node.raft.state).of(row.id).acknowledged_ms)


def _find_incident(node: NodeParts, text: str) -> Incident:
    row = incidents(node.raft.state).by_id.get(job_id_of(text) or 0)
    if row is None or not row.alert.startswith(PRINCIPAL.get().prefix):
        raise ProblemError(
            "unknown_incident",
            f"no alert incident has the id {text:.40}; `quorate alerts incidents` lists the ids",
        )
    return row


def _build_alert(node: NodeParts, name: str, request: AlertRequest) -> Alert:
    """Validates a request and builds its `Alert`. Raises ProblemError."""
    watch = WATCHES[request.watch]
    if not watch.least <= request.limit <= watch.most:
        raise validation_error(
            "/limit",
            f"the threshold (`limit`) of an alert on {request.watch} must be "
            f"{number_text(watch.least)} to {number_text(watch.most)}",
        )
    if request.window_seconds is not None and not watch.window_ms:
        names = ", ".join(name for name, each in WATCHES.items() if each.window_ms)
        raise validation_error(
            "/window_seconds",
            f"this field applies only to alerts on {names}, not to {request.watch}",
        )
    with acting_for_owner(node, _subject_owner(node, name, request)):
        scope, subject = _subject(node, watch, request)
    notify = _channels(node, request.notify, "/notify")
    window_ms = watch.window_ms if request.window_seconds is None else to_ms(request.window_seconds)
    return Alert(
        name=name,
        watch=request.watch,
        limit=request.limit,
        scope=scope,
        subject=subject,
        window_ms=window_ms,
        for_ms=to_ms(request.for_seconds),
        quiet_ms=to_ms(request.quiet_seconds),
        notify=notify,
        note=request.note,
    )


def _command(
    node: NodeParts, row: Alert, escalation: wire.EscalationRequest | None
) -> SetAlert | SetEscalatingAlert:
    """Validates the escalation and builds the command that stores the alert."""
    if escalation is None:
        return SetAlert(row.name, row)
    notify = _channels(node, escalation.notify, "/escalation/notify")
    return SetEscalatingAlert(row.name, row, to_ms(escalation.after_seconds), notify)


def _channels(node: NodeParts, names: Sequence[str], pointer: str) -> tuple[str, ...]:
    """Returns the stored names of these channels. Raises ProblemError if one does not exist."""
    existing = channels(node.raft.state).by_name
    for position, channel in enumerate(names):
        if with_tenant(channel) not in existing:
            raise validation_error(
                f"{pointer}/{position}", f"there is no channel {channel!r}: create it first"
            )
    return tuple(dict.fromkeys(map(with_tenant, names)))


def _subject_owner(node: NodeParts, name: str, request: AlertRequest) -> str:
    """Returns the tenant within which an edit reads the alert's subject, or "" for the caller's.

    Tenants share the names of tasks, so the task of a tenant's alert is always the tenant's. Any
    other subject is the tenant's if it has the tenant's prefix, or if it is the wildcard.
    """
    old: Alert | None = alerts(node.raft.state).by_name.get(name)
    owner = prefix_owner(name)
    if old is None or prefix_owner(old.subject) != owner or old.scope == "task":
        return ""
    subject = request.queue or request.schedule or request.checkin or ""
    is_own = request.task is not None or subject == WILDCARD or prefix_owner(subject) == owner
    return owner if is_own else ""


def _subject(node: NodeParts, watch: AlertMetric, request: AlertRequest) -> tuple[str, str]:
    given = [
        (scope, getattr(request, scope)) for scope in SCOPES if getattr(request, scope) is not None
    ]
    if not given and watch.is_subject_optional and not PRINCIPAL.get().tenant:
        return "", ""
    if watch.scopes in ((), ("problem",)) and PRINCIPAL.get().tenant:
        raise validation_error(
            "", "this kind of alert applies only to the whole cluster: use a key without a tenant"
        )
    if len(given) != 1:
        scopes = ", ".join(watch.scopes)
        raise validation_error(
            "",
            f"say what the alert watches: give exactly one of {scopes}"
            if scopes
            else "this kind of alert applies only to the whole cluster: leave out the queue, "
            "task, schedule or check-in",
        )
    ((scope, subject),) = given
    if scope not in watch.scopes:
        raise validation_error(
            f"/{scope}",
            f"the alert metric {request.watch} can be watched only for: "
            f"{' or '.join(watch.scopes) or 'the whole cluster'}",
        )
    if with_tenant(subject) == with_tenant(WILDCARD):
        if not watch.each:
            raise validation_error(
                f"/{scope}",
                f"the alert metric {request.watch} can be watched for only one {scope} at a time: "
                "give its name instead of `*`",
            )
    elif scope == "schedule" and views.schedule(node.raft.state, with_tenant(subject)) is None:
        raise validation_error("/schedule", f"there is no schedule {subject!r}")
    elif scope == "checkin" and checkins(node.raft.state).find(with_tenant(subject)) is None:
        raise validation_error("/checkin", f"there is no check-in {subject!r}")
    if scope == "task" and PRINCIPAL.get().tenant:
        if request.watch in ("workers", "workers_lost"):
            raise validation_error(
                "/task",
                "workers are counted for all tenants together, so a tenant's alert on workers "
                "must watch a queue, not a task",
            )
        scope = TENANT_TASK
    return scope, with_tenant(subject)

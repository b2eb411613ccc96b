"""The audit views of events, event rules and incoming webhooks."""

from typing import Any

import msgspec
from msgspec import Raw

from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.base.resource_type import all_but_name
from cluster.machine.reducers.hooks.views import event_rule_table, hooks
from cluster.machine.reducers.registry import audit_view
from cluster.machine.state import State
from cluster.machine.stored.hooks.resource_type import HOOK_TYPE, RULE_TYPE
from quorate.wire.parsing.nesting_depth import is_too_deep


def job_for_audit(job: bytes) -> str:
    """Return the job of a rule or hook as the audit trail shows it. Follow-up jobs have payloads,
    so only their existence is shown.

    The result is JSON text and not an object, because a field `queue` in an entry decides which
    tenant sees the entry, and the queue here lacks the tenant's prefix.
    """
    if job.startswith(b'"'):
        return "(encrypted)"
    try:
        fields = {} if is_too_deep(job) else msgspec.json.decode(job, type=dict[str, Raw])
    except msgspec.DecodeError:
        fields = {}
    for name in fields.keys() & {"on_success", "on_failure"}:
        fields[name] = Raw(b"true")
    return msgspec.json.encode(fields).decode(errors="replace")


@audit_view(RULE_TYPE)
def _describe_rule(state: State, command: Any) -> tuple[str, Any]:
    row = event_rule_table(state).find(command.name)
    if row is None:
        return f"rule {command.name}", None
    details = all_but_name(row)
    if state.level >= LEVEL_12:
        when = [(each.pointer, each.comparison) for each in row.when]
        details |= {"job": job_for_audit(row.job), "when": when}
    return f"rule {command.name}", details


@audit_view(HOOK_TYPE)
def _describe_hook(state: State, command: Any) -> tuple[str, Any]:
    row = hooks(state).find(command.name)
    if row is None:
        return f"hook {command.name}", None
    details: dict[str, Any] = {"sender": row.sender, "job": row.job, "events": row.events}
    if state.level >= LEVEL_12:
        details |= {"job": job_for_audit(row.job), "version": row.version}
    return f"hook {command.name}", details

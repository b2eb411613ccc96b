"""Event rules, which start a job when a matching event is published."""

from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta, Raw, Struct

from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_12
from cluster.machine.base.named_resources import (
    Delete,
    NamedTable,
    Put,
    ResourceName,
    named_resource_type,
)
from cluster.machine.base.reducer_registry import audit_view
from cluster.machine.base.resource_type import all_but_name
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.workflows.output_conditions import Condition
from quorate.wire.parsing.nesting_depth import is_too_deep

if TYPE_CHECKING:
    from cluster.machine.state import State


class Rule(Struct, array_like=True, frozen=True, gc=False):
    """An event rule. `event` is an event name, or a prefix followed by `*`. `job` is the job
    request as JSON, without a payload. The event's payload must meet all conditions in `when`.
    `since_ms`, unless 0, is when the rule began to match these events, if that was before
    `changed_ms`."""

    name: ResourceName
    event: ResourceName
    job: bytes
    when: Annotated[tuple[Condition, ...], Meta(max_length=20)] = ()
    tenant: Annotated[str, Meta(max_length=250)] = ""
    version: Count = 0
    changed_ms: Ms = 0
    since_ms: Ms = 0

    @property
    def began_ms(self) -> int:
        return self.since_ms or self.changed_ms


class PutRule(Put[Rule], array_like=True, frozen=True, gc=False, tag=135):
    pass


class DeleteRule(Delete, array_like=True, frozen=True, gc=False, tag=136):
    pass


class Rules(NamedTable[Rule]):
    section, row, rows_max = "rules", Rule, 1_000
    timestamp_fields = ("changed_ms", "since_ms")


def event_rule_table(state: State) -> Rules:
    return state.tables[Rules]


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


RULE_TYPE = named_resource_type(
    "rule",
    LEVEL_10,
    Rules,
    PutRule,
    DeleteRule,
    sealed={PutRule: ("job", "when")},
)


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

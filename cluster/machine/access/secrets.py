"""Secrets, which jobs refer to by name instead of carrying them in their payloads.

The state machine stores each value encrypted (`box`) and cannot decrypt it.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct

from cluster.machine.base.feature_levels import LEVEL_6, LEVEL_12
from cluster.machine.base.named_resources import NamedTable, delete_prefixed_rows
from cluster.machine.base.reducer_registry import audit_view, reduces, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.base.tenant_row_quotas import table_full_message
from cluster.machine.command_results import DONE, Rejected, Result
from quorate.wire.parsing.stored_secret_references import BOUND_TASKS_MAX

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

BOX_BYTES_MAX = 17 << 10

# `red.stripe` is the secret `stripe` of the tenant `red`.
SecretName = Annotated[
    str,
    Meta(
        pattern=r"^([a-z0-9][a-z0-9_-]{0,39}\.)?[A-Za-z0-9_-]{1,100}$",
        description=(
            "Up to 100 letters, digits, - and _. The name of a tenant's secret starts with "
            "the tenant's name and a dot."
        ),
    ),
]


class Secret(Struct, array_like=True, frozen=True, gc=False):
    name: SecretName
    box: Annotated[bytes, Meta(max_length=BOX_BYTES_MAX)]
    changed_ms: Ms = 0


class SetSecret(Struct, array_like=True, frozen=True, gc=False, tag=73):
    """Store a secret, or delete it if `box` is empty."""

    name: SecretName
    box: Annotated[bytes, Meta(max_length=BOX_BYTES_MAX)] = b""


TaskNames = Annotated[
    tuple[Annotated[str, Meta(min_length=1, max_length=250)], ...], Meta(max_length=BOUND_TASKS_MAX)
]


class Binding(Struct, array_like=True, frozen=True, gc=False):
    """Restricts the secret of this name to jobs of these tasks."""

    name: SecretName
    tasks: TaskNames = ()


class BindSecret(Struct, array_like=True, frozen=True, gc=False, tag=200):
    """Set the tasks that may use a secret; None allows every task. With `box` the value is stored
    in the same step, so a new secret is never readable by other tasks."""

    name: SecretName
    tasks: TaskNames | None = None
    box: Annotated[bytes, Meta(max_length=BOX_BYTES_MAX)] = b""


class Secrets(NamedTable[Secret]):
    """The table of secrets, by name."""

    section = "secrets"
    row = Secret
    rows_max, rows_share = 10_000, 100

    def check(self) -> None:
        assert all(row.box for row in self.rows()), "a secret without a value"


class SecretBindings(NamedTable[Binding]):
    """The table of the tasks that may use each secret. Invariant: every row belongs to a secret, so
    the limits of `Secrets` bound this table too."""

    section = "secret_bindings"
    row = Binding
    rows_max = Secrets.rows_max
    timestamp_fields = ()


@reduces(SetSecret)
def set_secret(state: State, command: SetSecret, effects: Effects) -> Result:
    table = state.tables[Secrets]
    if not command.box:
        if table.find(command.name) is None:
            return Rejected.UNKNOWN_SECRET
        table.drop(command.name)
        _unbind(state, command.name)
        return DONE
    if not table.has_room(state, command.name):
        return Rejected.FULL
    table.put(Secret(command.name, command.box, state.now_ms))
    return DONE


@reduces(BindSecret)
def bind_secret(state: State, command: BindSecret, effects: Effects) -> Result:
    if command.box:
        result = set_secret(state, SetSecret(command.name, command.box), effects)
        if isinstance(result, Rejected):
            return result
    elif state.tables[Secrets].find(command.name) is None:
        return Rejected.UNKNOWN_SECRET
    if command.tasks is None:
        _unbind(state, command.name)
    else:
        state.tables[SecretBindings].put(Binding(command.name, command.tasks))
    return DONE


def _unbind(state: State, name: str) -> None:
    if tasks_bound_to(state, name) is not None:
        state.tables[SecretBindings].drop(name)


def tasks_bound_to(state: State, name: str) -> tuple[str, ...] | None:
    """Return the tasks to which the secret is bound, or None if every task may use it."""
    binding = state.tables[SecretBindings].find(name)
    return None if binding is None else binding.tasks


SECRET_TYPE = ResourceType(
    name="secret",
    level=LEVEL_6,
    later={LEVEL_12: (SecretBindings, BindSecret)},
    counts_as="definitions",
    tables=(Secrets, SecretBindings),
    audited={SetSecret: "store", BindSecret: "store"},
    of_tenants=("secret",),
    refusals={
        Rejected.UNKNOWN_SECRET: ("unknown_secret", "no secret has this name"),
        Rejected.FULL: (
            "conflict",
            table_full_message("secrets", Secrets.rows_max, Secrets.rows_share),
        ),
    },
)


@audit_view(SECRET_TYPE)
def _describe_secret(state: State, command: SetSecret | BindSecret) -> tuple[str, Any]:
    row, tasks = state.tables[Secrets].find(command.name), tasks_bound_to(state, command.name)
    bound = {} if tasks is None else {"tasks": list(tasks)}
    return f"secret {command.name}", row and {"changed_ms": row.changed_ms, **bound}


@tenant_deletion(SECRET_TYPE)
def _delete_secret_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    yield from delete_prefixed_rows(state, Secrets, tenant)
    yield from delete_prefixed_rows(state, SecretBindings, tenant)

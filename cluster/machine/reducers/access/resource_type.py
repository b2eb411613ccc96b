"""The audit views of API keys, secrets and single sign-on, and their deletion with a tenant."""

from collections.abc import Iterator
from typing import Any

from cluster.machine.base.resource_type import all_but_name
from cluster.machine.effects import Effects
from cluster.machine.reducers.access.secrets import tasks_bound_to
from cluster.machine.reducers.put_and_delete import delete_prefixed_rows
from cluster.machine.reducers.registry import audit_view, tenant_deletion
from cluster.machine.state import State
from cluster.machine.stored.access.commands import (
    BindSecret,
    RevokeKey,
    RotateKey,
    SetSecret,
    SetSignOn,
)
from cluster.machine.stored.access.resource_type import (
    KEY_TYPE,
    KEY_USE_TYPE,
    SECRET_TYPE,
    SIGN_ON_TYPE,
)
from cluster.machine.stored.access.tables import (
    LastUses,
    RevokedKeys,
    SecretBindings,
    Secrets,
    SignOns,
)


@audit_view(KEY_TYPE)
def _describe_key(state: State, command: Any) -> tuple[str, Any]:
    key_id = command.id if isinstance(command, RotateKey | RevokeKey) else command.key.id
    row = state.tables.keys.find(key_id)
    return f"key {key_id}", row and {
        "name": row.name,
        "role": row.role,
        "tenant": row.tenant,
        "queues": row.queues,
        "payloads": row.sees_payloads,
        "expires_ms": row.expires_ms,
        "old_until_ms": row.old_until_ms,
        **({"answers": True} if row.may_answer else {}),
    }


@tenant_deletion(KEY_TYPE)
def _delete_key_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    keys = state.tables.keys
    for key_id in [row.id for row in keys.rows() if row.tenant == tenant]:
        keys.drop(key_id)
        yield


@audit_view(SECRET_TYPE)
def _describe_secret(state: State, command: SetSecret | BindSecret) -> tuple[str, Any]:
    row, tasks = state.tables[Secrets].find(command.name), tasks_bound_to(state, command.name)
    bound = {} if tasks is None else {"tasks": list(tasks)}
    return f"secret {command.name}", row and {"changed_ms": row.changed_ms, **bound}


@tenant_deletion(SECRET_TYPE)
def _delete_secret_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    yield from delete_prefixed_rows(state, Secrets, tenant)
    yield from delete_prefixed_rows(state, SecretBindings, tenant)


@audit_view(SIGN_ON_TYPE)
def _describe_sign_on(state: State, command: SetSignOn) -> tuple[str, Any]:
    row = state.tables[SignOns].find(command.sign_on.name)
    return f"sign-on {command.sign_on.name}", row and all_but_name(row)


@tenant_deletion(SIGN_ON_TYPE)
def _delete_sign_on_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Remove all grants for a deleted tenant, so that no sign-on issues keys for it."""
    state.tables[SignOns].drop_grants(tenant)
    yield


@tenant_deletion(KEY_USE_TYPE)
def _delete_key_use_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """The tenant's keys are gone by now, because their resource type comes first."""
    state.tables[LastUses].drop_deleted_keys(state.tables.keys)
    state.tables[RevokedKeys].drop_tenant(tenant)
    yield

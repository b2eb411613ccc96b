"""Enables access control, and creates, lists and revokes API keys."""

import secrets
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import SIGNER
from cluster.machine import views
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.access import views as access_views
from cluster.machine.state import State
from cluster.machine.stored.access.commands import AddKey, OpenAccess, RevokeKey, RotateKey
from cluster.machine.stored.access.rows import Key
from cluster.services.access.principals import (
    PRINCIPAL,
    SECRET_BYTES,
    ApiKeySecret,
    new_key_id,
    new_secret,
    prefix_for_tenant,
    rights_of,
)
from cluster.services.access.proposing import propose
from cluster.services.access.role_permissions import (
    SEES_PAYLOADS,
)
from cluster.services.access.tenant_name_prefixes import reject_reserved_tenant
from cluster.services.access.tenant_work import reject_adoption
from cluster.services.base.errors import (
    ProblemError,
    problem_from_rejection,
)
from cluster.services.base.name_validation import check_label, validation_error
from cluster.services.base.pagination import collect_in_slices
from cluster.services.base.times import time_field, to_ms
from quorate.wire.api_keys import (
    AccessView,
    FurtherKey,
    InitRequest,
    KeyRequest,
    KeyView,
    NewKey,
    RotateRequest,
)
from quorate.wire.base import Items

WORKERS_NAMED_MAX = 100


def _fields(node: NodeParts, row: Key) -> dict[str, object]:
    now_ms = node.clock.now_ms()
    last_use = node.key_sightings.last_use(row.id)
    return {
        "id": row.id,
        "name": row.name,
        "role": row.role,
        "tenant": row.tenant or None,
        "queues": _queues_without_prefix(row),
        "payloads": row.sees_payloads,
        "answers": "answer" in rights_of(row),
        "created_at": time_field(row.created_ms),
        "created_by": row.made_by or None,
        "expires_at": time_field(row.expires_ms),
        "expired": 0 < row.expires_ms <= now_ms,
        "old_secret_until": time_field(row.old_until_ms) if row.old_until_ms > now_ms else None,
        "last_used_at": None if last_use is None else time_field(last_use.at_ms),
        "last_used_from": None if last_use is None else last_use.address or None,
    }


def new_key_view(node: NodeParts, key_id: str, secret: ApiKeySecret) -> FurtherKey:
    row = views.keys(node.raft.state).find(key_id)
    if row is None:
        raise problem_from_rejection(
            Rejected.UNKNOWN_KEY
        )  # The key was revoked right after its creation.
    return FurtherKey(**_fields(node, row), key=secret.text)  # type: ignore[arg-type]


def _queues_without_prefix(row: Key) -> tuple[str, ...]:
    prefix = prefix_for_tenant(row.tenant)
    return tuple(queue.removeprefix(prefix) for queue in row.queues if queue != f"{prefix}*")


def _caller_manages(row: Key) -> bool:
    """Returns whether the caller manages this key. A tenant's admin manages only that tenant's
    keys."""
    return PRINCIPAL.get().tenant in ("", row.tenant)


def _require_key(node: NodeParts, key_id: str) -> Key:
    row = views.keys(node.raft.state).find(key_id)
    if row is None or not _caller_manages(row):
        raise problem_from_rejection(Rejected.UNKNOWN_KEY)
    return row


def require_access_control(node: NodeParts) -> None:
    if views.access_activation(node.raft.state) is None:
        raise ProblemError(
            "conflict",
            "access control is off, so the cluster uses no keys: run `quorate access init` first",
        )


def access_view(node: NodeParts, state: State, allowed_routes: tuple[str, ...]) -> AccessView:
    """Describes the caller's key. `state` is the state that has authenticated the caller."""
    principal = PRINCIPAL.get()
    row = principal.token_key or views.keys(state).find(principal.id)
    return AccessView(
        enabled=views.access_activation(state) is not None,
        key_id=row.id if row else None,
        name=row.name if row else None,
        role=row.role if row else None,
        tenant=row.tenant or None if row else None,
        queues=_queues_without_prefix(row) if row else (),
        payloads="read" in principal.rights and principal.sees_payloads,
        expires_at=time_field(row.expires_ms) if row else None,
        sign_on=tuple(sorted(row.name for row in access_views.sign_ons(node.raft.state).rows())),
        is_session=row is not None and row.is_session,
        routes=allowed_routes,
    )


async def enable_access(
    node: NodeParts, request: InitRequest, drain_workers: Callable[[set[int]], Awaitable[None]]
) -> NewKey:
    """Turns access control on, and returns the first admin key. `drain_workers` gets the ids of the
    workers, which have no key yet."""
    secret = new_secret(key_id := new_key_id())
    first = Key(
        key_id, secret.digest, "admin", check_label(request.name, "/name"), sees_payloads=True
    )
    SIGNER.set(f"{first.name} ({key_id})")
    try:
        await propose(node, OpenAccess(first, secrets.token_bytes(SECRET_BYTES)))
    except ProblemError as problem:
        if problem.code != "conflict":
            raise
        raise already_enabled_error() from None
    workers = [*views.workers(node.raft.state, 0, views.worker_count(node.raft.state))]
    await drain_workers({view.id for view in workers})
    return NewKey(
        **_fields(node, _require_key(node, key_id)),  # type: ignore[arg-type]
        key=secret.text,
        workers=tuple(f"w{view.id} {view.spec.name}" for view in workers[:WORKERS_NAMED_MAX]),
    )


async def list_keys(node: NodeParts) -> Items[KeyView]:
    visible = filter(_caller_manages, views.keys(node.raft.state).rows())
    rows = sorted(visible, key=lambda row: row.created_ms)
    answers = (KeyView(**_fields(node, row)) for row in rows)  # type: ignore[arg-type]
    return Items[KeyView](await collect_in_slices(node, answers))


def _tenant(request: KeyRequest) -> str:
    """Returns the tenant of the new key. Raises ProblemError."""
    caller_tenant, requested = PRINCIPAL.get().tenant, request.tenant or ""
    if caller_tenant and requested not in ("", caller_tenant):
        raise validation_error(
            "/tenant",
            f"you can only create keys for your tenant {caller_tenant}: leave this field out",
        )
    reject_reserved_tenant(requested, "/tenant")
    return caller_tenant or requested


async def create_key(node: NodeParts, request: KeyRequest) -> FurtherKey:
    require_access_control(node)
    if request.role == "admin" and request.queues:
        raise validation_error(
            "/queues", "an admin key cannot be limited to some queues: choose another role"
        )
    expires_s = request.expires_seconds
    tenant = _tenant(request)
    await reject_adoption(node, tenant)
    queues = [check_label(q, f"/queues/{n}") for n, q in enumerate(request.queues)]
    queues = queues or ["*"] * bool(tenant)
    secret = new_secret(key_id := new_key_id())
    key = Key(
        id=key_id,
        digest=secret.digest,
        role=request.role,
        name=check_label(request.name, "/name"),
        queues=tuple(prefix_for_tenant(tenant) + queue for queue in queues),
        sees_payloads=SEES_PAYLOADS[request.role] if request.payloads is None else request.payloads,
        expires_ms=0 if expires_s is None else node.clock.now_ms() + to_ms(expires_s),
        made_by=PRINCIPAL.get().label,
        tenant=tenant,
        may_answer=request.answers,
    )
    await propose(node, AddKey(key))
    return new_key_view(node, key_id, secret)


async def rotate_key(node: NodeParts, key_id: str, request: RotateRequest) -> FurtherKey:
    row, now_ms = _require_key(node, key_id), node.clock.now_ms()
    until_ms = now_ms + to_ms(request.overlap_seconds)
    if row.old_until_ms > now_ms and until_ms > now_ms:
        until = f"{datetime.fromtimestamp(row.old_until_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
        raise ProblemError(
            "conflict",
            "an API key has two secrets at most, and the secret from before the last rotation is "
            f"valid until {until}: rotate after that, or rotate without overlap, which "
            "invalidates all earlier secrets now",
        )
    secret = new_secret(key_id)
    await propose(node, RotateKey(key_id, secret.digest, until_ms))
    return new_key_view(node, key_id, secret)


async def revoke_key(node: NodeParts, key_id: str) -> None:
    await propose(node, RevokeKey(_require_key(node, key_id).id))


def already_enabled_error() -> ProblemError:
    return ProblemError(
        "conflict", "access control is on already: ask an admin to create further keys"
    )

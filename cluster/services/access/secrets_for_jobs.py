"""Stores the secrets that jobs refer to by name, and decides which of them a job gets.

A worker asks for the secrets of a job when the job starts, and `granted_secret_names` decides which
it gets. `quorate.wire.parsing.stored_secret_references` explains how a payload tells references
from users' text.
"""

import re
from collections.abc import Callable

from msgspec import UNSET

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_at_rest import CannotEncrypt, Encryption
from cluster.machine import views
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.access import views as access_views
from cluster.machine.reducers.access.secrets import tasks_bound_to
from cluster.machine.state import State
from cluster.machine.stored.access.commands import BindSecret, SetSecret
from cluster.machine.stored.access.rows import Secret
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL, prefix_for_tenant
from cluster.services.access.proposing import propose
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.name_validation import validation_error
from cluster.services.base.pagination import collect_in_slices
from cluster.services.base.times import time_field
from quorate.wire.base import Items
from quorate.wire.parsing.stored_secret_references import (
    SECRET_BYTES_MAX,
    SECRET_CHARACTERS_MIN,
    explicit_secret_names,
    secret_names_in,
)
from quorate.wire.secrets import (
    ALL_TASKS,
    JobSecretsAnswer,
    JobSecretsRequest,
    SecretRequest,
    SecretView,
)

TENANT = re.compile(r"([a-z0-9][a-z0-9_-]{0,39})\..")


def _secret_view(node: NodeParts, row: Secret) -> SecretView:
    name, tasks = without_tenant(row.name), tasks_bound_to(node.raft.state, row.name)
    return SecretView(
        name, time_field(row.changed_ms), list((ALL_TASKS,) if tasks is None else tasks)
    )


async def list_secrets(node: NodeParts) -> Items[SecretView]:
    prefix = PRINCIPAL.get().prefix
    rows = list(access_views.secrets(node.raft.state).rows())
    answers = (_secret_view(node, row) for row in rows if row.name.startswith(prefix))
    return Items[SecretView](await collect_in_slices(node, answers))


async def put_secret(
    node: NodeParts,
    name: str,
    request: SecretRequest,
    encryption: Encryption,
    require_secure_connection: Callable[[], None],
) -> SecretView:
    """Creates or changes a secret. Only a request with a value needs a secure connection."""
    stored_name = _stored_name(name)
    box = b""
    if request.value is not UNSET:
        require_secure_connection()
        box = _seal(encryption, stored_name, request.value)
    return await _store_secret(node, request, stored_name, box)


def _stored_name(name: str) -> str:
    if PRINCIPAL.get().tenant and "." in name:
        raise ProblemError(
            "validation",
            "the name of a tenant's secret cannot contain a dot: the tenant is added automatically",
        )
    return with_tenant(name)


def _seal(encryption: Encryption, name: str, value: str) -> bytes:
    if len(value) < SECRET_CHARACTERS_MIN or len(value.encode()) > SECRET_BYTES_MAX:
        raise validation_error(
            "/value", "a secret must have at least 8 characters and at most 16 KiB"
        )
    try:
        return encryption.seal(value.encode(), f"secret {name}")
    except CannotEncrypt as error:
        raise ProblemError("encryption_unavailable", str(error)) from None


async def _store_secret(
    node: NodeParts, request: SecretRequest, name: str, box: bytes
) -> SecretView:
    """Stores the encrypted value in `box`, if there is one, and the tasks that may use it."""
    tasks = request.tasks
    if tasks is not UNSET:
        bound_tasks = None if ALL_TASKS in tasks else tuple(sorted(set(tasks)))
        await propose(node, BindSecret(name, bound_tasks, box))
    elif access_views.secrets(node.raft.state).find(name) is None:
        raise validation_error(
            "/tasks",
            "a new secret needs the tasks that may use it: pass `--for TASK,...`, or `tasks` in "
            "Python and HTTP. Use '*' for all tasks, and an empty list for a hook or a channel",
        )
    else:
        await propose(node, SetSecret(name, box))
    row = access_views.secrets(node.raft.state).find(name)
    if row is None:
        raise problem_from_rejection(
            Rejected.UNKNOWN_SECRET
        )  # The secret was deleted in the meantime.
    return _secret_view(node, row)


async def delete_secret(node: NodeParts, name: str) -> None:
    await propose(node, SetSecret(_stored_name(name)))


def job_secrets(
    node: NodeParts,
    job_id: int,
    request: JobSecretsRequest,
    encryption: Encryption,
    require_secure_connection: Callable[[], None],
) -> JobSecretsAnswer:
    """Returns the values of the secrets that a running job refers to."""
    stored_names = _stored_names_for_job(node, job_id, request)
    if stored_names:
        require_secure_connection()
    return JobSecretsAnswer(
        {name: _value(node, encryption, stored) for name, stored in stored_names.items()}
    )


def _stored_names_for_job(
    node: NodeParts, job_id: int, request: JobSecretsRequest
) -> dict[str, str]:
    """Maps the name of each secret that a running job gets to its stored name."""
    state = node.raft.state
    view = views.job(state, job_id)
    if view is None or not PRINCIPAL.get().sees(view.spec.queue):
        raise problem_from_rejection(Rejected.UNKNOWN_JOB)
    if view.state != lifecycle.RUNNING or view.attempt != request.attempt:
        raise problem_from_rejection(Rejected.STALE_ATTEMPT)
    payload, prefix = decrypt_payload(node, view.payload), _prefix_for(view.spec.queue)
    granted = granted_secret_names(node, view.spec, payload)
    if refused := explicit_secret_names(payload) - granted:
        raise ProblemError(
            "unknown_secret",
            f"the secret {min(refused)!r} is bound to other tasks than "
            f"{view.spec.name!r}: add this task with `quorate secrets bind {min(refused)} "
            "--for ...`, and run the job again",
        )
    return {name: prefix + name for name in sorted(granted)}


def granted_secret_names(node: NodeParts, spec: JobSpec, payload: bytes) -> set[str]:
    """Returns the names in the payload that are expanded for a job of this task. The job fails if
    one of them is not the name of a secret."""
    state, prefix = node.raft.state, _prefix_for(spec.queue)
    names = explicit_secret_names(payload)
    if not names and _expands_text_references(node):
        names = secret_names_in(payload)
        unknown = {
            name for name in names if access_views.secrets(state).find(prefix + name) is None
        }
        if unknown and _may_use_no_secret(state, prefix, spec.name):
            names -= unknown
    return {name for name in names if _may_use(state, prefix + name, spec.name)}


def _expands_text_references(node: NodeParts) -> bool:
    settings = node.settings
    return settings.text_references and Encryption.of(settings).is_on


def _may_use(state: State, name: str, task: str) -> bool:
    tasks = tasks_bound_to(state, name)
    return tasks is None or task in tasks


def _may_use_no_secret(state: State, prefix: str, task: str) -> bool:
    """Returns whether the tenant has secrets but this task may use none of them. Text such as
    `secret://x` in such a task's payload is then not a misspelled reference, so an unknown name
    must not fail the job.
    """
    table = access_views.secrets(state)
    rows = table.page(prefix, "", len(table.by_name))
    names = [row.name for row in rows if prefix or "." not in row.name]
    return bool(names) and not any(_may_use(state, name, task) for name in names)


def _value(node: NodeParts, encryption: Encryption, name: str) -> str:
    row = access_views.secrets(node.raft.state).find(name)
    if row is None:
        tenant, _, own_name = name.rpartition(".")
        raise ProblemError(
            "unknown_secret",
            f"there is no secret {own_name!r}{f' of {tenant}' if tenant else ''}: store it with "
            "`quorate secrets set`, and run the job again",
        )
    try:
        return encryption.open(row.box, f"secret {name}").decode()
    except CannotEncrypt as error:
        raise ProblemError("encryption_unavailable", str(error)) from None


def secret_value(node: NodeParts, encryption: Encryption, name: str) -> str:
    """Returns a secret's value for the node's own use, or "" if `name` is empty. Raises
    ProblemError."""
    return _value(node, encryption, name) if name else ""


def _prefix_for(queue: str) -> str:
    """Returns the prefix of the queue's tenant. A job gets only that tenant's secrets, regardless
    of who submitted it."""
    tenant = TENANT.match(queue)
    return prefix_for_tenant(tenant[1]) if tenant else ""

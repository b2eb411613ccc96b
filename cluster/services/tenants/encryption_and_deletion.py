"""Enables payload encryption for a tenant, and deletes a tenant."""

from collections.abc import Iterable
from itertools import islice
from secrets import token_bytes

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_at_rest import CannotEncrypt, Encryption
from cluster.actors.payloads.encryption_envelopes import KEY_BYTES
from cluster.actors.payloads.tenant_key_cache import NO_TENANT, associated_data_of
from cluster.actors.proposals.audit_context import SIGNER
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.commands import PurgeDead
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.tenants import views as tenants_views
from cluster.machine.stored.cells import tables as cells_tables
from cluster.machine.stored.queues.rows import QueueSet
from cluster.machine.stored.tenants.commands import DropTenant, SetPayloadKey
from cluster.machine.views import JobFilter
from cluster.services.access.principals import prefix_for_tenant
from cluster.services.access.proposing import propose
from cluster.services.access.tenant_work import (
    count_unfinished_workflows,
    reject_adoption,
    schedule_ids,
)
from cluster.services.base.errors import ProblemError
from cluster.services.broker.broadcasts import BroadcastBuffer
from cluster.services.jobs.submission import propose_in_parts
from cluster.services.tenants.work_outside_tenant import work_that_needs_key
from quorate.wire.tenants import EncryptionAnswer, EncryptionRequest

NAMED_MAX = 20  # The most queues or schedules that the error for a blocked deletion names.


async def put_encryption(
    node: NodeParts, name: str, request: EncryptionRequest
) -> EncryptionAnswer:
    enabled = request.enabled
    row = tenants_views.payload_keys(node.raft.state).find(name)
    if not enabled and (row is None or not row.box):
        return EncryptionAnswer(name, enabled=False)
    # One entry creates the tenant and its data key, so encrypted work stays encrypted.
    if not node.data_keys.encrypts_files(NO_TENANT):
        await reject_adoption(node, name)
    old_box = b"" if row is None else row.box
    box = _wrapped_data_key(node, name, old_box) if enabled else old_box
    if row is None or (row.box, row.is_used) != (box, enabled):
        await propose(node, SetPayloadKey(name, box, enabled, old_box))
    unencrypted = _unencrypted_queues(node) if enabled and name == NO_TENANT else []
    return EncryptionAnswer(name, enabled, unencrypted)


def _unencrypted_queues(node: NodeParts) -> list[str]:
    """Returns the queues of the tenants that are not encrypted."""
    keys = node.data_keys
    names = (queue.name for queue in views.queues(node.raft.state))
    return sorted(name for name in names if not keys.encrypts_files(keys.owner_of(name)))


def _wrapped_data_key(node: NodeParts, tenant: str, box: bytes) -> bytes:
    """Returns the tenant's data key, encrypted with the tenant's newest key from the key file.
    Creates the data key if there is none."""
    wrapping: Encryption = node.data_keys.wrapping_key(tenant)
    if not wrapping.is_on:
        raise ProblemError(
            "encryption_unavailable",
            f"the nodes have no encryption key for {tenant}: add the line `{tenant}=KEY` to their "
            "encryption_key_file, where KEY is the output of `openssl rand -hex 32`",
        )
    if box and wrapping.is_newest(box):
        return box
    associated_data = associated_data_of(tenant)
    try:
        return wrapping.seal(
            wrapping.open(box, associated_data) if box else token_bytes(KEY_BYTES), associated_data
        )
    except CannotEncrypt as error:
        raise ProblemError("encryption_unavailable", str(error)) from None


def _busy_queues_text(node: NodeParts, tenant: str) -> str:
    """Names the tenant's queues that have jobs. Job lists may not show these jobs once the tenant's
    key has been destroyed."""
    prefix = prefix_for_tenant(tenant)
    return _names_text(
        sorted(
            queue.name
            for queue in views.queues(node.raft.state)
            if queue.name.startswith(prefix)
            and queue.scheduled + queue.ready + queue.retrying + queue.running
        )
    )


def _names_text(names: Iterable[str]) -> str:
    first = ", ".join(islice(names, NAMED_MAX))
    return f" ({first})" * bool(first)


async def _purge_dead_letters(node: NodeParts, tenant: str) -> None:
    """Purges the tenant's dead letters, so that a later tenant with the same name cannot read or
    replay them."""
    tenant_queues, slicer = (
        QueueSet(beginnings=(prefix_for_tenant(tenant),)),
        TimeSlicer(node.clock),
    )
    job_ids: list[int] = []
    for part in views.scan_dead_letters(node.raft.state, JobFilter(queues=tenant_queues)):
        job_ids += [each.id for each in part]
        await slicer.step()
    signer_token = SIGNER.set("")  # The audit log already records the tenant's deletion.
    await propose_in_parts(node, PurgeDead, job_ids)
    SIGNER.reset(signer_token)


def _require_tenant(node: NodeParts, name: str) -> None:
    state = node.raft.state
    is_placed = (
        directory.cell_of(state, name) != cells_tables.HOME
    )  # A deletion removes the placement last.
    if not (is_placed or tenants_views.is_tenant(state, name)):
        raise ProblemError("unknown_tenant", f"no tenant is named {name}, so nothing was deleted")


async def delete_tenant(node: NodeParts, name: str) -> None:
    if name == NO_TENANT:
        raise ProblemError(
            "conflict", f"{name} stands for everything without a tenant and cannot be deleted"
        )
    _require_tenant(node, name)
    jobs = tenants_views.tenant_pending_count(node.raft.state, name)
    jobs += tenants_views.tenant_running_count(node.raft.state, name)
    schedules, flows = (
        await schedule_ids(node, name),
        await count_unfinished_workflows(node, name),
    )
    if jobs or schedules or flows:
        raise ProblemError(
            "conflict",
            f"the tenant {name} has {jobs} jobs that wait or "
            f"run{_busy_queues_text(node, name)}, "
            f"{flows} workflows and {len(schedules)} schedules{_names_text(schedules)}: delete "
            "the schedules and cancel the jobs and workflows first. If no worker is left to run "
            "the clean-up of durable functions, cancel them with `--no-clean-up`",
        )
    if work := await work_that_needs_key(node, name):
        raise ProblemError(
            "conflict",
            f"a job of {name} has created {work} outside the tenant, and its payload is encrypted "
            f"with the key of {name}: let that work end, or cancel, purge or delete it",
        )
    await _purge_dead_letters(node, name)
    # The nodes learn from the audit log whose history to erase, so this is always recorded.
    SIGNER.set(SIGNER.get() or "anonymous")
    await propose(node, DropTenant(name))
    node.singletons.of(BroadcastBuffer).forget(prefix_for_tenant(name))

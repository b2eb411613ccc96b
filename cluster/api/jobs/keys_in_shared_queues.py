"""Keeps a key in a queue without a tenant from returning one tenant's work to another tenant.

Such a key is shared, because programs use it to run common work once. The exception is a holder
that another tenant's job submitted with different arguments. The sender then gets a private form of
the key, and uses that form for as long as it is held. A tag records the tenant of each holder.

The leader handles the requests for one key in turn, so that each sees the previous one's holder.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from msgspec.structs import replace

from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.key_namespaces import key_as_given
from cluster.api.errors import ProblemError
from cluster.api.jobs.lookup_and_listing import find_job_on_any_node
from cluster.api.jobs.unique_key_scoping import scope_unique_keys, sender_outside_tenant
from cluster.machine import views
from cluster.machine.commands import JobGroup
from cluster.machine.jobs.storage.submit_commands import ON_CONFLICT_RETURN
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.workflows.commands import StepPlan, SubmitWorkflow
from cluster.machine.workflows.unique_keys import holder
from cluster.machine.workflows.views import end_of_key
from quorate.wire.parsing.encoded_attributes import (
    SENDER_TAG,
    given_key,
    is_cache_key,
    private_key,
    split_traceparent,
    stored_key,
)


@asynccontextmanager
async def separated_jobs(services: Services, groups: list[JobGroup]) -> AsyncIterator[None]:
    """Does the work of `scope_unique_keys` for a tenant's job. Submit the groups in the block."""
    shared = (each for each in groups if sender_outside_tenant(services, each.spec.queue))
    async with _in_turn(services, (key for each in shared for key in each.unique_keys or ())):
        await scope_unique_keys(services, groups)
        slicer = TimeSlicer(services.clock)
        for index, group in enumerate(groups):
            keys, queue = group.unique_keys, group.spec.queue
            job = sender_outside_tenant(services, queue)
            if not (job and keys) or is_cache_key(keys[0]):
                continue
            job.warn_shared("unique keys")
            tenant = job.acting.tenant
            groups[index] = replace(group, spec=_tagged(group.spec, tenant))
            for position, key in enumerate(keys if group.on_conflict == ON_CONFLICT_RETURN else ()):
                await slicer.step()
                held = await _find(services, views.key_holder(services.raft.state, key))
                if (
                    held is not None
                    and _is_foreign(held.spec, tenant)
                    and _plain(services, held.payload) != _plain(services, group.payloads[position])
                ):
                    own = private_key(queue, tenant, given_key(queue, key))
                    keys[position] = stored_key(own, group.spec.name)
        yield


@asynccontextmanager
async def separated_workflow(
    services: Services, command: SubmitWorkflow
) -> AsyncIterator[SubmitWorkflow]:
    """Yields the command with its final key. Propose it in the block."""
    queues = {plan.spec.queue for plan in command.steps} if command.key else ()
    senders = [sender_outside_tenant(services, queue) for queue in queues]
    if not (senders and all(senders) and (job := senders[0])):
        yield command
        return
    job.warn_shared("workflow keys")
    tenant = job.acting.tenant
    own = private_key("", tenant, command.key)
    steps = tuple(replace(plan, spec=_tagged(plan.spec, tenant)) for plan in command.steps)
    async with _in_turn(services, [key_as_given(command.key)]):
        is_own = holder(services.raft.state, own) or await _is_other_work(services, command, tenant)
        yield replace(command, steps=steps, key=own if is_own else command.key)


async def _is_other_work(services: Services, command: SubmitWorkflow, tenant: str) -> bool:
    """Returns whether another tenant holds the key with different or unknown arguments."""

    def arguments(plans: Sequence[StepPlan]) -> object:
        return [
            (plan.spec.name, [_plain(services, text) for text in (*plan.texts, plan.items)])
            for plan in plans
            if plan.wait is None
        ]

    state = services.raft.state
    if not (workflow_id := holder(state, command.key)):
        return False
    if (flow := state.tables.workflows.by_id.get(workflow_id)) is not None:
        is_foreign = any(_is_foreign(plan.spec, tenant) for plan in flow.plans)
        return is_foreign and arguments(flow.plans) != arguments(command.steps)
    results = [await _find(services, each) for _, each in end_of_key(state, command.key)[1]]
    return any(_is_foreign(each.spec, tenant) for each in results if each is not None)


@asynccontextmanager
async def _in_turn(services: Services, keys: Iterable[str]) -> AsyncIterator[None]:
    slicer = TimeSlicer(services.clock)
    async with AsyncExitStack() as stack:
        for key in sorted({*keys} - {""}):  # A fixed order prevents deadlocks between batches.
            await slicer.step()
            await stack.enter_async_context(services.key_locks.setdefault(key, asyncio.Lock()))
        yield


async def _find(services: Services, job_id: int) -> views.JobView | None:
    """Returns the job, or None if the caller cannot read it or its result."""
    try:
        return await find_job_on_any_node(services, job_id) if job_id else None
    except ProblemError as problem:
        if problem.code != "unknown_job":
            raise
        return None


def _tagged(spec: JobSpec, tenant: str) -> JobSpec:
    tag = SENDER_TAG + tenant
    return spec if tag in spec.tags else replace(spec, tags=(tag, *spec.tags))


def _is_foreign(spec: JobSpec, tenant: str) -> bool:
    own = SENDER_TAG + tenant
    return next((tag for tag in spec.tags if tag.startswith(SENDER_TAG)), own) != own


def _plain(services: Services, payload: bytes) -> bytes:
    return split_traceparent(services.data_keys.decrypt(payload))[0].rstrip()

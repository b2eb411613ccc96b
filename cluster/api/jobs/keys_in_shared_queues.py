"""Keeps a key in a queue without a tenant from returning one tenant's work to another tenant.

A tag records which tenant's job submitted each holder. The first tenant stores the key in its usual
form, so that callers without a tenant still find it. Any other tenant gets a private form, and uses
that form for as long as it is held. All tenants share a holder that has no tag. A request that
already has the tag, such as a copy of lost work, uses the keys of the tenant that the tag names.

The leader handles the requests for one key in turn, so that each sees the previous one's holder.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager

from msgspec.structs import replace

from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.key_namespaces import namespace
from cluster.api.access.sending_job import OUTSIDE, SENDING_JOB, SendingJob
from cluster.api.errors import ProblemError
from cluster.api.jobs.keys_across_queues import is_found_without_queue, match_in_other_queues
from cluster.api.jobs.lookup_and_listing import find_job_on_any_node
from cluster.api.jobs.unique_key_scoping import (
    FINDS_FINISHED,
    scope_unique_keys,
    sender_outside_tenant,
)
from cluster.machine import views
from cluster.machine.commands import JobGroup
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.workflows.commands import SubmitWorkflow
from cluster.machine.workflows.unique_keys import holder
from cluster.machine.workflows.views import end_of_key
from quorate.wire.parsing.encoded_attributes import (
    SENDER_TAG,
    given_key,
    is_cache_key,
    private_key,
    queue_scoped_key,
    sender_in,
    stored_key,
)


@asynccontextmanager
async def separated_jobs(
    services: Services, groups: list[JobGroup], *, is_mailbox: bool = False
) -> AsyncIterator[None]:
    """Gives the groups' keys their final form, also for a tenant's job. Submit in the block."""
    async with _separated_jobs(services, groups):
        await match_in_other_queues(services, groups, is_mailbox=is_mailbox)
        yield


@asynccontextmanager
async def _separated_jobs(services: Services, groups: list[JobGroup]) -> AsyncIterator[None]:
    if (job := SENDING_JOB.get()) is None or job.is_strict:
        if not (tagged := tagged_groups(services, groups)):
            await scope_unique_keys(services, groups)
            yield
            return
        async with in_turn(services, (key for each in tagged for key in each.unique_keys or ())):
            await scope_unique_keys(services, groups)
            await _separate_by_tag(services, groups)
            yield
        return
    shared = (each for each in groups if sender_outside_tenant(services, each.spec.queue))
    async with in_turn(services, (key for each in shared for key in each.unique_keys or ())):
        await scope_unique_keys(services, groups)
        slicer = TimeSlicer(services.clock)
        for index, group in enumerate(groups):
            if not (keys := group.unique_keys) or is_cache_key(keys[0]):
                continue
            if sender_outside_tenant(services, group.spec.queue):
                groups[index] = replace(group, spec=_tagged(group.spec, job.acting.tenant))
                choose = _key_outside
            elif group.on_conflict in FINDS_FINISHED and job.acting.sees(group.spec.queue):
                choose = _key_inside
            else:
                continue
            for position, key in enumerate(keys):
                await slicer.step()
                keys[position] = await choose(services, job, group.spec, key)
        yield


def tagged_groups(services: Services, groups: list[JobGroup]) -> list[JobGroup]:
    """Returns the groups whose keys belong to the tenant that their tag names."""
    return [
        g
        for g in groups
        if g.spec.tags and g.unique_keys and sender_in_shared_queue(services, g.spec)
    ]


def private_holders(services: Services, search: views.JobFilter, key: str) -> list[int]:
    """Returns the holder of a tenant's private key, if the search names the tenant's tag."""
    if not (tenant := sender_in([search.tag])):
        return []
    own = private_key(search.queue, tenant, stored_key(key, search.name))
    return [job_id] if (job_id := views.key_holder(services.raft.state, own)) else []


async def _separate_by_tag(services: Services, groups: list[JobGroup]) -> None:
    state, slicer = services.raft.state, TimeSlicer(services.clock)
    first_senders: dict[str, str] = {}  # One batch may have the jobs of several tenants.
    for group in groups:
        spec, keys = group.spec, group.unique_keys
        if keys and (tenant := sender_in_shared_queue(services, spec)):
            for position, key in enumerate(keys):
                await slicer.step()
                if not key or is_cache_key(key):
                    continue
                own = _private_form(spec, tenant, key)
                sender = await sender_of_job(services, views.key_holder(state, key))
                sender = first_senders.setdefault(key, tenant if sender is None else sender)
                if views.key_holder(state, own) or sender not in ("", tenant):
                    keys[position] = own


def _private_form(spec: JobSpec, tenant: str, key: str) -> str:
    return stored_key(private_key(spec.queue, tenant, given_key(spec.queue, key)), spec.name)


async def _key_outside(services: Services, job: SendingJob, spec: JobSpec, key: str) -> str:
    """Returns the private form of a stored key if another tenant holds the key."""
    sender = await sender_of_job(services, views.key_holder(services.raft.state, key))
    return _private_form(spec, job.acting.tenant, key) if _needs_private_key(job, sender) else key


async def _key_inside(services: Services, job: SendingJob, spec: JobSpec, key: str) -> str:
    """Returns the key that the tenant stored before the task could run in its queue, or `key`."""
    state, tenant = services.raft.state, job.acting.tenant
    if not views.key_holder(state, key):
        queue = spec.queue.removeprefix(job.acting.prefix)
        wide = stored_key(given_key(spec.queue, key), spec.name)
        for form in (private_key(queue, tenant, wide), wide, queue_scoped_key(queue, wide)):
            if await sender_of_job(services, views.key_holder(state, form)) == tenant:
                return form
    return key


@asynccontextmanager
async def separated_workflow(
    services: Services, command: SubmitWorkflow, given: str
) -> AsyncIterator[SubmitWorkflow]:
    """Yields the command with the final form of the key `given`. Propose it in the block."""
    if (job := SENDING_JOB.get()) is None or job.is_strict or not command.key:
        if not (tenant := command.key and sender_in_shared_queue(services, command.steps[0].spec)):
            yield command
            return
        own = private_key("", tenant, command.key)
        async with in_turn(services, [given]):
            is_taken = await sender_of_workflow(services, command.key) not in (None, "", tenant)
            key = own if is_taken or holder(services.raft.state, own) else command.key
            yield replace(command, key=key)
        return
    tenant = job.acting.tenant
    if not all(sender_outside_tenant(services, plan.spec.queue) for plan in command.steps):
        # The tenant may have stored the key before the steps could run in its queues.
        outside = namespace("", job.key.queues) + given
        for form in (private_key("", tenant, outside), outside):
            is_own = await sender_of_workflow(services, form) == tenant
            if is_own and not holder(services.raft.state, command.key):
                command = replace(command, key=form)
        yield command
        return
    own = private_key("", tenant, command.key)
    steps = tuple(replace(plan, spec=_tagged(plan.spec, tenant)) for plan in command.steps)
    async with in_turn(services, [given]):
        is_private = holder(services.raft.state, own) or _needs_private_key(
            job, await sender_of_workflow(services, command.key)
        )
        yield replace(command, steps=steps, key=own if is_private else command.key)


def _needs_private_key(job: SendingJob, sender: str | None) -> bool:
    """Returns whether a holder's sender is another tenant. Warns unless it is the job's own."""
    if sender == "":
        job.warn_shared("keys or mailboxes")
    if not sender or sender == job.acting.tenant:
        return False
    job.warn(
        "Jobs of several tenants use one key in a queue without a tenant. Each tenant gets its own "
        f"job, mailbox or workflow. To share one, use {OUTSIDE}."
    )
    return True


async def sender_of_workflow(services: Services, key: str) -> str | None:
    state = services.raft.state
    if not (workflow_id := holder(state, key)):
        return None
    if (flow := state.tables.workflows.by_id.get(workflow_id)) is not None:
        return sender_of(flow.plans[0].spec)
    senders = [await sender_of_job(services, each) for _, each in end_of_key(state, key)[1]]
    return next(filter(None, senders), "")


@asynccontextmanager
async def in_turn(services: Services, keys: Iterable[str]) -> AsyncIterator[None]:
    slicer = TimeSlicer(services.clock)
    async with AsyncExitStack() as stack:
        for key in sorted({*keys} - {""}):  # A fixed order prevents deadlocks between batches.
            await slicer.step()
            await stack.enter_async_context(services.key_locks.setdefault(key, asyncio.Lock()))
        yield


async def sender_of_job(services: Services, job_id: int) -> str | None:
    """Returns `sender_of` for a job, or None if the caller cannot read the job or its result."""
    try:
        return sender_of((await find_job_on_any_node(services, job_id)).spec) if job_id else None
    except ProblemError as problem:
        if problem.code != "unknown_job":
            raise
        return None


def _tagged(spec: JobSpec, tenant: str) -> JobSpec:
    tag = SENDER_TAG + tenant
    return spec if tag in spec.tags else replace(spec, tags=(tag, *spec.tags))


def sender_of(spec: JobSpec) -> str:
    """Returns the tenant whose job submitted this keyed work outside that tenant, or ""."""
    return sender_in(spec.tags)


def sender_in_shared_queue(services: Services, spec: JobSpec) -> str:
    """Returns `sender_of`, or "" if the work is in a tenant's queue."""
    is_shared = spec.tags and services.data_keys.owner_of(spec.queue) == NO_TENANT
    return sender_of(spec) if is_shared else ""


def is_of_other_tenant(spec: JobSpec) -> bool:
    """Returns whether a lookup by key must hide this job from the sending job."""
    job = SENDING_JOB.get()
    return job is not None and sender_of(spec) not in ("", job.acting.tenant)


def is_found_by_key(services: Services, holder: views.JobView, queue: str) -> bool:
    """Returns whether a lookup in `queue`, or in any queue if that is "", may return the holder."""
    is_in_reach = queue == holder.spec.queue if queue else is_found_without_queue(services, holder)
    return is_in_reach and not is_of_other_tenant(holder.spec)

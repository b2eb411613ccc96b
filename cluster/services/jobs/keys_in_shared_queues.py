"""Keeps a key in a queue without a tenant from returning one tenant's work to another tenant.

A tenant's job submits to the tenant's queues. But in work that an earlier release stored, a tag can
record that a tenant's job has submitted the holder of a key to a queue without a tenant. The first
tenant has the key in its usual form, so that callers without a tenant still find it. Any other
tenant has a private form. All tenants share a holder that has no tag.

* A request that has the tag, such as a copy of lost work, uses the keys of the tag's tenant.
* While such a key is held, the tenant's jobs cannot submit it to the tenant's queue, where the same
  work would run a second time.

The leader handles the requests for one key in turn, so that each sees the previous one's holder.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.commands import JobGroup
from cluster.machine.reducers.workflows.unique_keys import holder, taken_by
from cluster.machine.reducers.workflows.views import end_of_key
from cluster.machine.stored.jobs.rows import ON_CONFLICT_CACHE, JobSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.services.access.finished_jobs import finished_job
from cluster.services.access.key_namespaces import key_prefixes
from cluster.services.access.sending_job import SENDING_JOB, SendingJob, key_held_outside
from cluster.services.jobs.declared_task_defaults import DEFAULT_QUEUE
from cluster.services.jobs.lookup_and_listing import finished_view
from cluster.services.jobs.unique_key_scoping import FINDS_FINISHED, scope_unique_keys
from quorate.wire.parsing.encoded_attributes import (
    SCOPE_SEPARATOR,
    given_key,
    is_cache_key,
    private_key,
    queue_scoped_key,
    sender_in,
    stored_key,
)


@asynccontextmanager
async def separated_jobs(node: NodeParts, groups: list[JobGroup]) -> AsyncIterator[None]:
    """Gives the groups' keys their final form. Submit in the block. Raises ProblemError."""
    if (job := SENDING_JOB.get()) is not None:
        await _require_not_sent_outside(node, job, groups)
    if not (tagged := tagged_groups(node, groups)):
        await scope_unique_keys(node, groups)
        yield
        return
    async with in_turn(node, (key for each in tagged for key in each.unique_keys or ())):
        await scope_unique_keys(node, groups)
        await _separate_by_tag(node, groups)
        yield


async def _require_not_sent_outside(
    node: NodeParts, job: SendingJob, groups: list[JobGroup]
) -> None:
    """Raises ProblemError if the job's tenant holds one of the keys outside the tenant."""
    slicer = TimeSlicer(node.clock)
    for group in groups:
        if group.on_conflict == ON_CONFLICT_CACHE:
            continue
        for key in filter(None, group.unique_keys or ()):
            await slicer.step()
            if job_id := await _holder_sent_outside(node, job, group, key):
                raise key_held_outside(job.acting.tenant, f"Job {job_id}")


async def _holder_sent_outside(node: NodeParts, job: SendingJob, group: JobGroup, key: str) -> int:
    """Returns the job that the tenant has submitted with this key outside the tenant, or 0."""
    state, tenant, own_queue = node.raft.state, job.acting.tenant, group.spec.queue
    wide = stored_key(given_key(own_queue, key), group.spec.name)
    if views.key_holder(state, queue_scoped_key(own_queue, wide)):
        return 0
    # A request without a queue meant `default`, even if the tenant declares another queue.
    queues = dict.fromkeys((own_queue.removeprefix(job.acting.prefix), DEFAULT_QUEUE))
    private = [private_key(queue, tenant, wide) for queue in queues]
    for form in (*private, wide, *(queue_scoped_key(queue, wide) for queue in queues)):
        job_id = views.key_keeper(state, form)
        is_found = job_id in state.tables.jobs or group.on_conflict in FINDS_FINISHED
        if not (job_id and is_found):
            continue
        if form in private or await sender_of_job(node, job_id) == tenant:
            return job_id
    return 0


def tagged_groups(node: NodeParts, groups: list[JobGroup]) -> list[JobGroup]:
    """Returns the groups whose keys belong to the tenant that their tag names."""
    return [
        g for g in groups if g.spec.tags and g.unique_keys and sender_in_shared_queue(node, g.spec)
    ]


def private_holders(node: NodeParts, search: views.JobFilter, key: str) -> list[int]:
    """Returns the holder of a tenant's private key, if the search names the tenant's tag."""
    if not (tenant := sender_in([search.tag])):
        return []
    own = private_key(search.queue, tenant, stored_key(key, search.name))
    return [job_id] if (job_id := views.key_holder(node.raft.state, own)) else []


async def _separate_by_tag(node: NodeParts, groups: list[JobGroup]) -> None:
    state, slicer = node.raft.state, TimeSlicer(node.clock)
    first_senders: dict[str, str] = {}  # One batch may have the jobs of several tenants.
    for group in groups:
        spec, keys = group.spec, group.unique_keys
        if keys and (tenant := sender_in_shared_queue(node, spec)):
            for position, key in enumerate(keys):
                await slicer.step()
                if not key or is_cache_key(key):
                    continue
                own = _private_form(spec, tenant, key)
                sender = await sender_of_job(node, views.key_holder(state, key))
                sender = first_senders.setdefault(key, tenant if sender is None else sender)
                if views.key_holder(state, own) or sender not in ("", tenant):
                    keys[position] = own


def _private_form(spec: JobSpec, tenant: str, key: str) -> str:
    return stored_key(private_key(spec.queue, tenant, given_key(spec.queue, key)), spec.name)


@asynccontextmanager
async def separated_workflow(
    node: NodeParts, command: SubmitWorkflow, given: str
) -> AsyncIterator[SubmitWorkflow]:
    """Yields the command with the final form of the key `given`. Propose it in the block. Raises
    ProblemError."""
    job = SENDING_JOB.get()
    if job is not None and command.key and not holder(node.raft.state, command.key):
        await _require_workflow_not_sent_outside(node, job.acting.tenant, given)
    if not (tenant := command.key and sender_in_shared_queue(node, command.steps[0].spec)):
        yield command
        return
    own = private_key("", tenant, command.key)
    async with in_turn(node, [given]):
        is_taken = await sender_of_workflow(node, command.key) not in (None, "", tenant)
        key = own if is_taken or holder(node.raft.state, own) else command.key
        yield replace(command, key=key)


async def _require_workflow_not_sent_outside(node: NodeParts, tenant: str, key: str) -> None:
    """Raises ProblemError if the tenant holds a workflow's key outside the tenant."""
    state = node.raft.state
    for prefix in dict.fromkeys(("", SCOPE_SEPARATOR, *key_prefixes(node, ""))):
        workflow_id = taken_by(state, private_key("", tenant, prefix + key))
        if not workflow_id and await sender_of_workflow(node, prefix + key) == tenant:
            workflow_id = taken_by(state, prefix + key)
        if workflow_id:
            raise key_held_outside(tenant, f"Workflow {workflow_id}")


async def sender_of_workflow(node: NodeParts, key: str) -> str | None:
    state = node.raft.state
    if not (workflow_id := holder(state, key)):
        return None
    if (flow := state.tables.workflows.by_id.get(workflow_id)) is not None:
        return sender_of(flow.plans[0].spec)
    senders = [await sender_of_job(node, each) for _, each in end_of_key(state, key)[1]]
    return next(filter(None, senders), "")


@asynccontextmanager
async def in_turn(node: NodeParts, keys: Iterable[str]) -> AsyncIterator[None]:
    slicer = TimeSlicer(node.clock)
    async with AsyncExitStack() as stack:
        for key in sorted({*keys} - {""}):  # A fixed order prevents deadlocks between batches.
            await slicer.step()
            await stack.enter_async_context(node.key_locks.setdefault(key, asyncio.Lock()))
        yield


async def sender_of_job(node: NodeParts, job_id: int) -> str | None:
    """Returns `sender_of` for a job of any tenant, or None if no node knows the job."""
    if not job_id:
        return None
    if (view := views.job(node.raft.state, job_id)) is not None:
        return sender_of(view.spec)
    row = await finished_job(node, job_id)
    return None if row is None else sender_of(finished_view(row).spec)


def sender_of(spec: JobSpec) -> str:
    """Returns the tenant whose job submitted this keyed work outside that tenant, or ""."""
    return sender_in(spec.tags)


def sender_in_shared_queue(node: NodeParts, spec: JobSpec) -> str:
    """Returns `sender_of`, or "" if the work is in a tenant's queue."""
    is_shared = spec.tags and node.data_keys.owner_of(spec.queue) == NO_TENANT
    return sender_of(spec) if is_shared else ""

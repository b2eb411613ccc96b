"""Chooses the queues of the jobs that a tenant's job submits or addresses from a shared worker.

A job goes to the tenant's queue of its name if a worker runs its task there. Otherwise it stays in
the queue that earlier releases chose, so that it is not stranded. Pools that were scaled to zero
count as workers. Locks and limit keys keep their names, so they still exclude other holders.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, TypeVar, cast

from msgspec.structs import asdict, replace

from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.services_for_api import Services
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.sending_job import OUTSIDE, SENDING_JOB, SendingJob
from cluster.api.errors import ProblemError
from cluster.api.jobs.declared_task_defaults import (
    DEFAULT_QUEUE,
    FOLLOW_UPS,
    declared_variants,
    default_queue,
    with_defaults,
)
from cluster.api.jobs.many.batch_body import CompactBatch
from cluster.api.jobs.unique_key_scoping import unique_key_holders
from cluster.machine import views
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.workers.remembered_pools import is_or_was_served
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.encoded_attributes import queue_scoped_key, stored_key
from quorate.wire.parsing.job_fields import LaterRequest

R = TypeVar("R", bound=LaterRequest)
Batch = list[JobRequest | ProblemError] | CompactBatch


def placed(services: Services, request: R, *, is_mailbox: bool = False) -> R:
    """Returns the request with its declared options and its final queues. Raises ProblemError."""
    request = with_defaults(services, request)
    if (job := SENDING_JOB.get()) is None:
        return request
    return cast(R, with_defaults(services, _moved(services, job, request, is_mailbox)))


def placed_batch(services: Services, items: Batch) -> Yielding[Batch]:
    """Applies `placed` to each job of a batch. A refusal concerns only its own job."""

    def place(item: Any) -> JobRequest:
        return placed(services, item if type(item) is JobRequest else JobRequest(**asdict(item)))

    if isinstance(items, CompactBatch):
        items.head = place(items.head)
        return items
    for position, item in enumerate(items):
        yield
        try:
            items[position] = item if isinstance(item, ProblemError) else place(item)
        except ProblemError as problem:
            items[position] = problem
    return items


def _moved(services: Services, job: SendingJob, request: Any, is_mailbox: bool = False) -> Any:
    changes = {
        name: _moved(services, job, follow_up)
        for name in FOLLOW_UPS
        if (follow_up := getattr(request, name, None)) is not None
    }
    if task := "command" if request.command is not None else request.name:
        changes["queue"] = _queue_for(services, job, request, task, is_mailbox)
    names = (*(request.locks or ()), *(request.keys or ()))
    if not job.is_strict and not all(name.startswith(job.acting.prefix) for name in names):
        job.warn_shared("locks or limit keys")
    return replace(request, **changes)


def _queue_for(
    services: Services, job: SendingJob, request: Any, task: str, is_mailbox: bool
) -> str:
    state, tenant, prefix = services.raft.state, job.acting.tenant, job.acting.prefix
    named: str = request.queue or DEFAULT_QUEUE
    owner = services.data_keys.owner_of(named)
    if owner == tenant or (owner != NO_TENANT and not job.is_strict):
        return named
    variants = declared_variants(services, tenant, task)
    own: str = prefix + (request.queue or default_queue(services, tenant, task, variants))
    policy = getattr(request, "on_conflict", None) or "reject"
    holder = 0
    if (key := getattr(request, "unique_key", None)) and policy != "cache":
        if views.key_holder(state, stored_key(queue_scoped_key(own, key), task)):
            return own
        or_finished = policy in ("return", "reject") and not is_mailbox
        holder = next(_holders_outside(services, task, key, named, or_finished), 0)
    is_served = _is_served(services, job, own, task)
    may_move = is_served or named == DEFAULT_QUEUE
    if holder and may_move and job.finds_outside(state, holder, f"a job of {task!r}"):
        return named
    if is_served:
        if not job.is_strict:
            job.warn(
                f"A tenant's job submits to the queue {named!r}, which now means the tenant's "
                "queue of that name, with its own limits and keys. Scheduler(strict=True) confirms "
                f"that. For the queue without a tenant, use {OUTSIDE}."
            )
        return own
    problem = f"A job of the tenant {tenant} submits {task!r}, which no worker runs in {own!r}."
    fix = f"Add {own!r} to a worker's --queues, or submit to {named!r} inside {OUTSIDE}."
    if not is_or_was_served(state, named, task) and (job.is_strict or named == DEFAULT_QUEUE):
        job.warn(f"{problem} The job waits there. {fix}")
        return own
    # A program that names a queue has chosen where its data goes. `default` is no such choice.
    is_private = is_mailbox or services.data_keys.cipher_for_sealing(own) is not None
    if job.is_strict or job.key.cell != job.acting.cell or (named == DEFAULT_QUEUE and is_private):
        raise ProblemError("validation", f"{problem} {fix}", pointer="/queue")
    job.warn(
        f"{problem} The job goes to {named!r}, without the tenant's encryption and quotas. {fix} "
        "(Scheduler(strict=True) makes this an error)"
    )
    return named


def _is_served(services: Services, job: SendingJob, queue: str, task: str) -> bool:
    return job.key.sees(queue) and is_or_was_served(services.raft.state, queue, task)


def _holders_outside(
    services: Services, task: str, key: str, queue: str, or_finished: bool
) -> Iterator[int]:
    for holder in unique_key_holders(services, key, task, queue, in_tenants=False):
        if (row := services.raft.state.tables.jobs.get(holder)) is None:
            if or_finished:
                yield holder
        elif services.data_keys.owner_of(row.spec_row.spec.queue) == NO_TENANT:
            yield holder


def resolve_address(services: Services, task: str, key: str, queue: str) -> str:
    """Returns the queue in which to look for a unique key, or "" for any. Unless the key leads
    outside the sending job's tenant, the rest of the request acts for that tenant."""
    job, state = SENDING_JOB.get(), services.raft.state
    if job is None or job.is_strict or services.data_keys.owner_of(queue) != NO_TENANT:
        return queue
    outside = next(_holders_outside(services, task, key, queue, or_finished=True), 0)
    token, prefix = PRINCIPAL.set(job.acting), job.acting.prefix
    holders = unique_key_holders(services, key, task, queue and prefix + queue)
    if not outside or any(job.acting.sees(views.queue_of(state, each) or "") for each in holders):
        return queue
    found = queue or views.queue_of(state, outside) or DEFAULT_QUEUE
    if not _is_served(services, job, prefix + found, task):
        job.warn_shared("unique keys")
    elif not job.finds_outside(state, outside, f"a job of {task!r}"):
        return queue
    PRINCIPAL.reset(token)
    return found

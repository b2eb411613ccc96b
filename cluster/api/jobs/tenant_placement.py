"""Chooses the queues of the jobs that a tenant's job submits or addresses from a shared worker.

By default, a job goes to the queue as written. In strict mode it goes to the tenant's queue of that
name. Outside strict mode, locks and limit keys keep their names, so they exclude all other holders.

For a worker of release 0.3.0 without strict mode, a job goes to the tenant's queue if a worker can
run it there, and otherwise to the queue as written. A key that the tenant holds in either queue
still matches when the workers change.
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
    needs_payload,
    with_defaults,
)
from cluster.api.jobs.keys_and_worker_requirements import requirements_of
from cluster.api.jobs.keys_in_shared_queues import sender_of, sender_of_job
from cluster.api.jobs.many.batch_body import CompactBatch
from cluster.api.jobs.unique_key_scoping import queue_of_finished, unique_key_holders
from cluster.machine import views
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.shared_value_types import WorkerSpec
from cluster.machine.state import State
from cluster.machine.workers.job_requirements import Wants, meets_requirements
from cluster.machine.workers.remembered_pools import PastPools, is_or_was_served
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
    if job.keeps_names:
        _note_names(services, job, request, is_mailbox)
        return request
    return cast(R, with_defaults(services, _moved(services, job, request, is_mailbox)))


def placed_batch(services: Services, items: Batch) -> Yielding[Batch]:
    """Applies `placed` to each job of a batch. A refusal concerns only its own job."""

    def place(item: Any) -> JobRequest:
        return placed(services, item if type(item) is JobRequest else JobRequest(**asdict(item)))

    if isinstance(items, CompactBatch):
        head = place(items.head)
        if not needs_payload(services, head):
            items.head = head
            return items
        items = [*items.as_requests()]
    for position, item in enumerate(items):
        yield
        try:
            items[position] = item if isinstance(item, ProblemError) else place(item)
        except ProblemError as problem:
            if problem.code == "not_ready":
                raise
            items[position] = problem.detached()
    return items


def _note_names(services: Services, job: SendingJob, request: Any, is_mailbox: bool) -> None:
    """Warns of a request's names outside the tenant, and notes whether it has a key."""
    queue = request.queue or DEFAULT_QUEUE
    if (request.name or request.command) and services.data_keys.owner_of(queue) == NO_TENANT:
        job.warn(
            "A tenant's job submits to a queue without a tenant, so the new job lacks the tenant's "
            "encryption and quotas. For the tenant's queue, use Scheduler(strict=True) or write "
            f"its full name. If you mean no tenant, use {OUTSIDE}."
        )
    _warn_of_locks(job, request)
    if key := getattr(request, "unique_key", None):
        job.has_own_keys |= not (is_mailbox and _is_common(services, request.name, key, queue))


def _is_common(services: Services, task: str, key: str, queue: str) -> bool:
    """Returns whether the key leads to a live job that all tenants share."""
    holder = next(_holders_outside(services, task, key, queue, or_finished=False), 0)
    row = services.raft.state.tables.jobs.get(holder)
    return row is not None and not sender_of(row.spec_row.spec)


def _warn_of_locks(job: SendingJob, request: Any) -> None:
    names = (*(request.locks or ()), *(request.keys or ()))
    if not job.is_strict and not all(name.startswith(job.acting.prefix) for name in names):
        job.warn_shared("locks or limit keys")


def _moved(services: Services, job: SendingJob, request: Any, is_mailbox: bool = False) -> Any:
    changes = {
        name: _moved(services, job, follow_up)
        for name in FOLLOW_UPS
        if (follow_up := getattr(request, name, None)) is not None
    }
    if task := "command" if request.command is not None else request.name:
        changes["queue"] = _queue_for(services, job, request, task, is_mailbox)
    _warn_of_locks(job, request)
    return replace(request, **changes)


def _queue_for(
    services: Services, job: SendingJob, request: Any, task: str, is_mailbox: bool
) -> str:
    state, tenant, prefix = services.raft.state, job.acting.tenant, job.acting.prefix
    named: str = request.queue or DEFAULT_QUEUE
    owner = services.data_keys.owner_of(named)
    if owner == tenant or (owner != NO_TENANT and not job.is_strict):
        return named
    if owner != NO_TENANT:
        text = f"A job of the tenant {tenant} may submit to {named!r} only inside {OUTSIDE}."
        raise ProblemError("validation", text, pointer="/queue")
    variants = declared_variants(services, tenant, task)
    own: str = prefix + (request.queue or default_queue(services, tenant, task, variants))
    policy = getattr(request, "on_conflict", None) or "reject"
    holder = 0
    if (key := getattr(request, "unique_key", None)) and policy != "cache":
        if views.key_holder(state, stored_key(queue_scoped_key(own, key), task)):
            return own
        or_finished = policy in ("return", "reject") and not is_mailbox
        holder = next(_holders_outside(services, task, key, named, or_finished), 0)
    if not _stays_in_tenant(services, job, named, own, task, request):
        job.warn(
            f"A job of the tenant {tenant} submits {task!r}, which no known worker can run in "
            f"{own!r}. The job goes to {named!r}, without the tenant's encryption and quotas. For "
            f"the tenant's queue, use Scheduler(strict=True) or write {own!r}. If you mean "
            f"{named!r}, use {OUTSIDE}."
        )
        return named
    row = state.tables.jobs.get(holder)
    sender = "" if row is None else sender_of(row.spec_row.spec)
    if holder and _leads_outside(state, job, holder, sender, task):
        return named
    if not is_or_was_served(state, own, task):
        job.warn(
            f"A job of the tenant {tenant} submits {task!r}, which no worker runs in {own!r}. The "
            f"job waits there. Add {own!r} to a worker's --queues, or submit to {named!r} inside "
            f"{OUTSIDE}."
        )
    elif not job.is_strict:
        job.warn(
            f"A tenant's job submits to the queue {named!r}, which now means the tenant's "
            "queue of that name, with its own limits and keys. Scheduler(strict=True) confirms "
            f"that. For the queue without a tenant, use {OUTSIDE}."
        )
    return own


def _stays_in_tenant(
    services: Services, job: SendingJob, named: str, own: str, task: str, request: Any = None
) -> bool:
    """Returns whether the queue `named` means the tenant's queue `own`. Raises ProblemError."""
    if job.is_strict or not job.key.sees(named):
        return True
    wants = requirements_of(request) if hasattr(request, "requires") else None
    if (case := (named, own, task, wants)) not in job.placements:
        job.placements[case] = job.key.sees(own) and _runs_in_tenant(
            services.raft.state, job, *case
        )
    if job.placements[case]:
        return True
    if job.key.cell != job.acting.cell and request is not None:
        text = (
            f"The queue {named!r} is in another cell than the tenant {job.acting.tenant}. Submit "
            f"to it inside {OUTSIDE}, or write {own!r} for the tenant's queue."
        )
        raise ProblemError("validation", text, pointer="/queue")
    return False


def _runs_in_tenant(
    state: State, job: SendingJob, named: str, own: str, task: str, wants: Wants | None
) -> bool:
    """Returns whether a worker can run the task in `own`. If no connected worker can run it in
    either queue, as during a restart, the last such worker that left decides."""

    def runs(worker: WorkerSpec, queue: str) -> bool:
        is_served = (queue in worker.queues or "*" in worker.queues) and task in worker.tasks
        return is_served and (wants is None or meets_requirements(worker.labels, wants))

    def counts(worker: WorkerSpec) -> bool:
        # A tenant's own worker must not divert the jobs of a common queue, such as `billing`.
        return runs(worker, named) or (named == DEFAULT_QUEUE and runs(worker, own))

    if (sender := job.worker(state)) and runs(sender, own):
        return True
    workers = [row.spec for row in state.tables.workers.values() if counts(row.spec)]
    past = [row.spec for row in state.tables[PastPools].rows() if counts(row.spec)]
    can_run = [runs(worker, own) for worker in workers or past[-1:]]
    # A worker that serves `billing` but not `red.billing` shows that the queue is a common one.
    return any(can_run) and (named == DEFAULT_QUEUE or all(can_run))


def _leads_outside(
    state: State, job: SendingJob, holder: int, sender: str | None, task: str
) -> bool:
    """Returns whether a key means its holder outside the tenant. Raises ProblemError."""
    if sender and not job.is_strict:
        return sender == job.acting.tenant
    return job.finds_outside(state, holder, f"a job of {task!r}")


def _holders_outside(
    services: Services, task: str, key: str, queue: str, or_finished: bool
) -> Iterator[int]:
    for holder in unique_key_holders(services, key, task, queue, in_tenants=False):
        if (row := services.raft.state.tables.jobs.get(holder)) is None:
            if or_finished:
                yield holder
        elif services.data_keys.owner_of(row.spec_row.spec.queue) == NO_TENANT:
            yield holder


async def resolve_address(services: Services, task: str, key: str, queue: str) -> str:
    """Returns the queue in which to look for a unique key, or "" for any. Unless the key leads
    outside the sending job's tenant, the rest of the request acts for that tenant."""
    job, state = SENDING_JOB.get(), services.raft.state
    if job is not None and job.keeps_names:
        job.has_own_keys = not _is_common(services, task, key, queue)
        return queue
    if job is None or job.is_strict or services.data_keys.owner_of(queue) != NO_TENANT:
        return queue
    outside = next(_holders_outside(services, task, key, queue, or_finished=True), 0)
    sender = await sender_of_job(services, outside)
    token, prefix = PRINCIPAL.set(job.acting), job.acting.prefix
    holders = unique_key_holders(services, key, task, queue and prefix + queue)
    if not outside or any(job.acting.sees(views.queue_of(state, each) or "") for each in holders):
        return queue
    found = queue or views.queue_of(state, outside)
    found = found or await queue_of_finished(services, outside) or DEFAULT_QUEUE
    if not (sender or _stays_in_tenant(services, job, found, prefix + found, task)):
        job.warn_shared("keys or mailboxes")
    elif not _leads_outside(state, job, outside, sender, task):
        return queue
    PRINCIPAL.reset(token)
    return found

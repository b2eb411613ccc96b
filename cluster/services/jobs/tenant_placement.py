"""Chooses the queues of the jobs that a tenant's job submits or addresses from a shared worker.

A job goes to the tenant's queue of the name that the request gives.
"""

from collections.abc import Iterator
from typing import Any, cast

from msgspec.structs import asdict, replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.machine import views
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.workers.remembered_pools import is_or_was_served
from cluster.services.access.sending_job import (
    OUTSIDE,
    SENDING_JOB,
    SendingJob,
    require_unshared_key,
)
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.batches import CompactBatch
from cluster.services.jobs.declared_task_defaults import (
    DEFAULT_QUEUE,
    FOLLOW_UPS,
    declared_variants,
    default_queue,
    needs_payload,
    with_defaults,
)
from cluster.services.jobs.unique_key_scoping import unique_key_holders
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.encoded_attributes import queue_scoped_key, stored_key
from quorate.wire.parsing.job_fields import LaterRequest

Batch = list[JobRequest | ProblemError] | CompactBatch


def placed[R: LaterRequest](node: NodeParts, request: R, *, is_mailbox: bool = False) -> R:
    """Returns the request with its declared options and its final queues. Raises ProblemError."""
    request = with_defaults(node, request)
    if (job := SENDING_JOB.get()) is None:
        return request
    return cast(R, with_defaults(node, _moved(node, job, request, is_mailbox)))


def placed_batch(node: NodeParts, items: Batch) -> Yielding[Batch]:
    """Applies `placed` to each job of a batch. A refusal concerns only its own job."""

    def place(item: Any) -> JobRequest:
        return placed(node, item if type(item) is JobRequest else JobRequest(**asdict(item)))

    if isinstance(items, CompactBatch):
        head = place(items.head)
        if not needs_payload(node, head):
            items.head = head
            return items
        items = [*items.as_requests()]
    for position, item in enumerate(items):
        yield
        try:
            items[position] = item if isinstance(item, ProblemError) else place(item)
        except ProblemError as problem:
            items[position] = problem.detached()
    return items


def _moved(node: NodeParts, job: SendingJob, request: Any, is_mailbox: bool = False) -> Any:
    changes = {
        name: _moved(node, job, follow_up)
        for name in FOLLOW_UPS
        if (follow_up := getattr(request, name, None)) is not None
    }
    if task := "command" if request.command is not None else request.name:
        changes["queue"] = _queue_for(node, job, request, task, is_mailbox)
    return replace(request, **changes)


def _queue_for(node: NodeParts, job: SendingJob, request: Any, task: str, is_mailbox: bool) -> str:
    state, tenant, prefix = node.raft.state, job.acting.tenant, job.acting.prefix
    named: str = request.queue or DEFAULT_QUEUE
    owner = node.data_keys.owner_of(named)
    if owner == tenant:
        return named
    if owner != NO_TENANT:
        text = f"A job of the tenant {tenant} may submit to {named!r} only inside {OUTSIDE}."
        raise ProblemError("validation", text, pointer="/queue")
    variants = declared_variants(node, tenant, task)
    own: str = prefix + (request.queue or default_queue(node, tenant, task, variants))
    policy = getattr(request, "on_conflict", None) or "reject"
    if (key := getattr(request, "unique_key", None)) and policy != "cache":
        if views.key_holder(state, stored_key(queue_scoped_key(own, key), task)):
            return own
        or_finished = policy in ("return", "reject") and not is_mailbox
        if holder := next(_holders_outside(node, task, key, named, or_finished), 0):
            require_unshared_key(state, holder, f"a job of {task!r}")
    if not is_or_was_served(state, own, task):
        job.warn(
            f"A job of the tenant {tenant} submits {task!r}, which no worker runs in {own!r}. The "
            f"job waits there. Add {own!r} to a worker's --queues, or submit to {named!r} inside "
            f"{OUTSIDE}."
        )
    return own


def _holders_outside(
    node: NodeParts, task: str, key: str, queue: str, or_finished: bool
) -> Iterator[int]:
    for holder in unique_key_holders(node, key, task, queue, in_tenants=False):
        if (row := node.raft.state.tables.jobs.get(holder)) is None:
            if or_finished:
                yield holder
        elif node.data_keys.owner_of(row.spec_row.spec.queue) == NO_TENANT:
            yield holder

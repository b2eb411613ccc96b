"""Lets the unique keys of an unlimited API key cover all queues of one tenant.

An API key is *unlimited* if it has no tenant and is not limited to queues. Its keys are stored for
one queue of the tenant, so that two tenants never share a job. Unless the request states
KEYS_PER_QUEUE, a free key is also looked up in the tenant's other queues. Only a holder that an
unlimited API key has created matches there. Unlike the check within a queue, this lookup is not
atomic with the submission.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache

from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.principals import PRINCIPAL, label_of
from cluster.api.access.sending_job import MEANINGS, SENDING_JOB
from cluster.api.errors import ProblemError
from cluster.api.jobs.lookup_and_listing import find_job_on_any_node
from cluster.machine import views
from cluster.machine.access.api_keys import Keys
from cluster.machine.commands import JobGroup
from cluster.machine.jobs.storage.submit_commands import ON_CONFLICT_REJECT, ON_CONFLICT_RETURN
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.state import State
from quorate.wire.parsing.encoded_attributes import (
    SCOPE_SEPARATOR,
    given_key,
    is_cache_key,
    queue_scoped_key,
    stored_key,
)
from quorate.wire.request_meanings import KEYS_PER_QUEUE


def keys_span_queues() -> bool:
    """Returns whether the current request's keys cover all queues of a tenant."""
    return KEYS_PER_QUEUE not in MEANINGS.get() and not PRINCIPAL.get().queues


def other_queues(state: State, tenant: str, queue: str) -> list[str]:
    prefix = f"{tenant}."
    return [each for each in state.tables.queues if each.startswith(prefix) and each != queue]


async def match_in_other_queues(
    services: Services, groups: list[JobGroup], *, is_mailbox: bool = False
) -> None:
    """Replaces, in place, each free stored key by the form that another queue of the tenant holds.

    If a tenant's job submits to a queue without a tenant, the tenant's queues are searched too,
    but only for a holder that the submission returns. No job outside a tenant gets its key.
    """
    if not keys_span_queues():
        return
    state, job, slicer = services.raft.state, SENDING_JOB.get(), TimeSlicer(services.clock)
    for group in groups:
        if not (keys := group.unique_keys) or is_cache_key(keys[0]):
            continue
        spec, returns = group.spec, group.on_conflict in (ON_CONFLICT_RETURN, ON_CONFLICT_REJECT)
        tenant, needs_live = services.data_keys.owner_of(spec.queue), False
        if tenant == NO_TENANT:
            if job is None or not (returns or is_mailbox):
                continue
            tenant, needs_live = job.acting.tenant, not returns
        if not _has_unlimited_creator(state, spec):  # such as the job of a rule
            continue
        await slicer.step()
        queues = other_queues(state, tenant, spec.queue)
        for position, key in enumerate(keys if queues else ()):
            await slicer.step()
            for form, holder in _held_forms(state, spec, key, queues):
                is_usable = not needs_live or holder in state.tables.jobs
                if is_usable and await _spans(services, holder, tenant):
                    keys[position] = form
                    break


def _held_forms(
    state: State, spec: JobSpec, key: str, queues: list[str]
) -> Iterator[tuple[str, int]]:
    if key and not views.key_holder(state, key):
        wide = stored_key(given_key(spec.queue, key), spec.name)
        for form in (*(queue_scoped_key(queue, wide) for queue in queues), wide):
            if holder := views.key_holder(state, form):
                yield form, holder


async def _spans(services: Services, job_id: int, tenant: str) -> bool:
    """Returns whether this job holds its key in all queues of the tenant."""
    try:
        view = await find_job_on_any_node(services, job_id)
    except ProblemError as problem:
        if problem.code != "unknown_job":
            raise
        return False
    is_in_tenant = services.data_keys.owner_of(view.spec.queue) == tenant
    return is_in_tenant and _has_unlimited_creator(services.raft.state, view.spec)


def is_found_without_queue(services: Services, holder: views.JobView) -> bool:
    """Returns whether a lookup by key that names no queue may return this holder."""
    owner, job = services.data_keys.owner_of(holder.spec.queue), SENDING_JOB.get()
    if owner == NO_TENANT:
        return True
    if job is not None and job.keeps_names and owner != job.acting.tenant:
        return False
    if not keys_span_queues() or SCOPE_SEPARATOR not in holder.unique_key:
        return True
    return _has_unlimited_creator(services.raft.state, holder.spec)


def _has_unlimited_creator(state: State, spec: JobSpec) -> bool:
    keys = state.tables.keys
    is_open = views.access_activation(state) is None
    return is_open or spec.created_by in _unlimited_labels(keys, keys.cache_token)


@lru_cache(maxsize=4)
def _unlimited_labels(keys: Keys, version: object) -> frozenset[str]:
    return frozenset(label_of(row) for row in keys.rows() if not row.queues)

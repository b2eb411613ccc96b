"""Chooses the stored form of idempotency keys and of the keys of workflows.

The tenant of the resource decides the namespace. Within a tenant, API keys that are limited to the
same queues have a namespace of their own, so that two services can use the same key for different
requests. A request also matches an equal request in the tenant's other namespaces, if the caller
may read its result.

In keys that an earlier release stored, the caller's API key decided the namespace. That form is
still read.
"""

import hashlib
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.machine import views
from cluster.machine.reducers.workflows.unique_keys import holder, taken_by
from cluster.machine.reducers.workflows.views import end_of_key
from cluster.machine.stored.access.tables import Keys
from cluster.machine.stored.jobs.rows import RECEIPT_PREFIX
from cluster.machine.stored.jobs.tables.keys import KeyRecord
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.services.access.finished_jobs import queue_of_finished
from cluster.services.access.principals import ANYBODY, PRINCIPAL, Principal, prefix_for_tenant
from cluster.services.access.sending_job import SENDING_JOB, require_unshared_key
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError
from quorate.wire.parsing.encoded_attributes import SCOPE_SEPARATOR

CHOICES_MAX = 10_000  # A choice is needed only until its request has been committed.


@lru_cache(maxsize=4_096)
def namespace(tenant: str, queues: frozenset[str]) -> str:
    """Returns the prefix of the keys that an API key with these queues stores for this tenant."""
    prefix = prefix_for_tenant(tenant)
    if covers(queues, prefix + "*"):
        return prefix and prefix + SCOPE_SEPARATOR
    names = "\n".join(sorted(each for each in queues if each.startswith(prefix)))
    return f"{tenant}.{hashlib.sha256(names.encode()).hexdigest()[:16]}{SCOPE_SEPARATOR}"


def covers(queues: frozenset[str], queue: str) -> bool:
    """Returns whether an API key that is limited to `queues` may use this queue."""
    beginnings = tuple(each[:-1] for each in queues if each.endswith("*"))
    return not queues or queue in queues or queue.startswith(beginnings)


@lru_cache(maxsize=4)
def _queue_limits(keys: Keys, version: object) -> dict[str, set[frozenset[str]]]:
    """Returns, by tenant, the sets of queues to which API keys are limited."""
    found: dict[str, set[frozenset[str]]] = {}
    for row in keys.rows():
        if row.queues:
            found.setdefault(row.tenant, set()).add(frozenset(row.queues))
    return found


@lru_cache(maxsize=1_024)
def _namespaces(keys: Keys, version: object, tenant: str, queue: str) -> list[str]:
    """Returns the namespaces of all API keys that may use this queue, or any if it is empty."""
    limits = _queue_limits(keys, version)
    candidates = {frozenset[str](), *limits.get(tenant, ()), *limits.get("", ())}
    return sorted(
        {namespace(tenant, each) for each in candidates if not queue or covers(each, queue)}
    )


def _tenant_of(node: NodeParts, names: Iterable[str]) -> str:
    """Returns the tenant to which all these stored names belong, or ""."""
    owners = {*map(node.data_keys.owner_of, names)}
    return owners.pop() if len(owners) == 1 and NO_TENANT not in owners else ""


def first_choice(node: NodeParts, request: object, stored: str) -> str:
    """Returns the form that the first of several equal requests has chosen. The state does not show
    that form while the first request is being committed."""
    choices = node.key_choices
    if len(choices) >= CHOICES_MAX:
        choices.popitem(last=False)
    return choices.setdefault(request, stored)


def key_as_given(stored: str) -> str:
    return without_tenant(stored).rpartition(SCOPE_SEPARATOR)[2]


def earlier_request_key(principal: Principal, key: str) -> str:
    """Returns the form in which an earlier release stored an idempotency key."""
    return f"{principal.id}{SCOPE_SEPARATOR}{key}" if principal.queues else key


def key_prefixes(node: NodeParts, queue: str) -> list[str]:
    """Returns the prefixes with which API keys without a tenant store keys for this queue."""
    api_keys, tenant = node.raft.state.tables.keys, _tenant_of(node, (queue,))
    prefixes = [r.id + SCOPE_SEPARATOR for r in api_keys.rows() if r.queues and not r.tenant]
    for owner in dict.fromkeys(("", tenant)):  # A workflow's steps may have several owners.
        prefixes += _namespaces(api_keys, api_keys.cache_token, owner, queue)
    return prefixes


def stored_request_key(
    node: NodeParts, key: str, fingerprint: int, queues: Iterable[str] = (), event: str = ""
) -> str:
    """Returns the stored form of an idempotency key. `queues` has the stored names of the request's
    queues, if they are known. For an `event`, the caller must hide the jobs of other queues."""
    if (principal := PRINCIPAL.get()) is ANYBODY:
        return key
    state = node.raft.state
    api_keys, records = state.tables.keys, state.tables.requests
    if not principal.queues and not api_keys.limited:
        return key
    earlier = earlier_request_key(principal.shared_key or principal, key)

    def find(stored: str) -> KeyRecord | None:
        return records.get(stored) or (records.get(RECEIPT_PREFIX + stored) if event else None)

    names = frozenset(queues)
    tenant = principal.tenant or _tenant_of(node, (event,) if event else names)
    own = namespace(tenant, principal.queues) + key
    if (record := find(earlier)) and _is_own_earlier(node, record, fingerprint):
        return earlier
    prefixes = _namespaces(api_keys, api_keys.cache_token, tenant, min(names, default=""))
    if len(prefixes) == 1 or find(own) or not all(map(principal.sees, names)):
        return own
    for prefix in prefixes:
        record = find(prefix + key)
        is_equal = record is not None and record.fingerprint == fingerprint
        if record and is_equal and (event or _may_read(node, record, tenant, names)):
            return prefix + key
    if not (names or event):
        return own
    chosen = first_choice(node, (tenant, key, fingerprint, hash(names)), own)
    return chosen if chosen == own or not find(chosen) else own


def _is_own_earlier(node: NodeParts, record: KeyRecord, fingerprint: int) -> bool:
    """Returns whether a record under the caller's earlier form is about this request's tenant. API
    keys without a tenant used one form for all tenants."""
    principal = PRINCIPAL.get()
    if not principal.shared_key:
        return bool(principal.queues) or record.fingerprint == fingerprint
    queues = _live_queues(node, record)
    return record.fingerprint == fingerprint and bool(queues) and all(map(principal.sees, queues))


def _may_read(node: NodeParts, record: KeyRecord, tenant: str, named: Collection[str]) -> bool:
    """Returns whether the caller may read the result of an equal request by another API key."""
    principal = PRINCIPAL.get()
    if queues := _live_queues(node, record) or named:
        return all(map(principal.sees, queues))
    return covers(principal.queues, prefix_for_tenant(tenant) + "*")


def _live_queues(node: NodeParts, record: KeyRecord) -> set[str]:
    ids = record.ids or range(record.first, record.first + record.count)
    return {*filter(None, (views.queue_of(node.raft.state, each) for each in ids))}


async def stored_workflow_key(node: NodeParts, key: str, plans: Sequence[StepPlan]) -> str:
    """Returns the stored form of a workflow's key: the form under which a workflow of the same
    tenant that the caller may read holds the key, or else a free form. Raises ProblemError."""
    if not key:
        return ""
    principal, state = PRINCIPAL.get(), node.raft.state
    queues = frozenset(plan.spec.queue for plan in plans)
    tenant = principal.tenant or _workflow_tenant(node, queues)
    prefix, api_keys = prefix_for_tenant(tenant), state.tables.keys
    earlier = with_tenant(key) if principal.tenant else earlier_request_key(principal, key)
    own = (namespace(tenant, principal.queues) or SCOPE_SEPARATOR) + key
    prefixes = _namespaces(api_keys, api_keys.cache_token, tenant, min(queues, default=""))
    others = [each + key for each in (prefix, *prefixes)]
    sees_tenant = covers(principal.queues, prefix + "*")
    if (job := SENDING_JOB.get()) is not None and tenant == job.acting.tenant:
        outside, earlier = earlier_request_key(job.key, key), prefix + key
        is_in_tenant = any(holder(state, form) for form in (own, *others))
        if not is_in_tenant and _is_workflow_of(node, outside, tenant):
            return outside
    for form in dict.fromkeys((earlier, own, *others, key)):
        if not (workflow_id := holder(state, form)):
            continue
        if (flow := state.tables.workflows.by_id.get(workflow_id)) is None:  # It was pruned.
            if form == own or (sees_tenant and form in others):
                return form
            if form == earlier and await _sees_results(node, form):
                return form
            continue
        its_queues = {plan.spec.queue for plan in flow.plans}
        if all(map(principal.sees, its_queues)) and _workflow_tenant(node, its_queues) == tenant:
            return form
    is_plain = sees_tenant and earlier.startswith(prefix)
    free = earlier if is_plain and not holder(state, earlier) else own
    if taken_by(state, free):
        text = "A workflow that this API key may not read has this key. Choose another key."
        raise ProblemError("conflict", text, pointer="/key")
    if not (principal.id and all(map(principal.sees, queues))):
        return free
    chosen = first_choice(node, (tenant, key, hash(queues)), free)
    return free if holder(state, chosen) else chosen


def _is_workflow_of(node: NodeParts, stored: str, tenant: str) -> bool:
    """Returns whether a workflow in this tenant's queues holds a key. Raises ProblemError if a
    holder without a tenant may be the tenant's work."""
    state = node.raft.state
    if not (workflow_id := holder(state, stored)):
        return False
    flow = state.tables.workflows.by_id.get(workflow_id)
    owner = flow and _workflow_tenant(node, (plan.spec.queue for plan in flow.plans))
    if not owner:
        require_unshared_key(state, workflow_id, "a workflow")
    return owner == tenant


async def _sees_results(node: NodeParts, stored: str) -> bool:
    """Returns whether no result of the pruned workflow with this key is in a hidden queue."""
    _, results = end_of_key(node.raft.state, stored)
    queues = [await queue_of_finished(node, job_id) for _, job_id in results if job_id]
    return all(map(PRINCIPAL.get().sees, filter(None, queues)))


def _workflow_tenant(node: NodeParts, queues: Iterable[str]) -> str:
    """Returns a workflow's tenant. Steps without one, such as waits in `default`, do not count."""
    owner_of = node.data_keys.owner_of
    return _tenant_of(node, (queue for queue in queues if owner_of(queue) != NO_TENANT))

"""Read-only queries about tenants and their data keys."""

from collections.abc import Iterator
from itertools import chain, takewhile
from operator import methodcaller

from cluster.machine.base.dict_with_sorted_index import ITEMS_PER_YIELD, YieldingSearch
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.reducers.tenants.records import has_settings
from cluster.machine.state import State
from cluster.machine.stored.tenants.tables import NO_TENANT, PayloadKeys
from cluster.machine.tables import QueueRow


def payload_keys(state: State) -> PayloadKeys:
    return state.tables.payload_keys


def is_tenant(state: State, name: str) -> bool:
    """Return whether a tenant of this name exists in any cell. Settings count as well, because
    tenants have no records below feature level 14."""
    return name != NO_TENANT and (name in state.tenant_names() or has_settings(state, name))


def has_tenants(state: State) -> bool:
    """Return whether `is_tenant` is true for any name."""
    tables = state.tables
    if state.tenant_names():
        return True
    if not (tables.payload_keys or tables.tenants or tables.limits.tenants):
        return False
    names = chain(
        (row.tenant for row in tables.payload_keys.rows() if row.box),
        (row.name for row in tables.tenants.rows()),
        tables.limits.tenants,
    )
    return any(name != NO_TENANT for name in names)


def job_counts_by_tenant(state: State) -> YieldingSearch[dict[str, tuple[int, int]]]:
    """Count the pending and running jobs of every tenant. This takes a single pass over the queues,
    because a tenant may have thousands of them."""
    counts: dict[str, tuple[int, int]] = {}
    for count, queue in enumerate(list(state.tables.queues.values()), 1):
        if count % ITEMS_PER_YIELD == 0:
            yield
        tenant, dot, _ = queue.name.partition(".")
        if dot:
            pending, running = counts.get(tenant, (0, 0))
            pending += queue.scheduled + queue.ready + queue.retrying
            counts[tenant] = pending, running + queue.running
    return counts


def tenant_running_count(state: State, tenant: str) -> int:
    """Return the number of running jobs in all queues of a tenant."""
    return sum([queue.running for queue in _queues_of(state, tenant)])


def tenant_pending_count(state: State, tenant: str) -> int:
    """Return the number of pending jobs in all queues of a tenant."""
    queues = _queues_of(state, tenant)
    return sum([queue.scheduled + queue.ready + queue.retrying for queue in queues])


def _queues_of(state: State, tenant: str) -> Iterator[QueueRow]:
    """Find a tenant's queues in the sorted index, without reading those of other tenants."""
    queues = state.tables.queues
    if not queues.is_indexed:
        run_to_end(queues.update_index())
    prefix = f"{tenant}."
    names = takewhile(methodcaller("startswith", prefix), queues.keys_from(prefix))
    return map(queues.__getitem__, names)

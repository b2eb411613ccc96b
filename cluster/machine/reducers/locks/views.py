"""Read-only queries about locks."""

from cluster.machine.base.dict_with_sorted_index import YieldingSearch, names_after
from cluster.machine.state import State
from cluster.machine.stored.locks.rows import Lock


def lock(state: State, name: str) -> Lock | None:
    """Return the lock, or None if it has a single place and no holder."""
    return state.tables.locks.by_name.get(name)


def locks(state: State, prefix: str, after: str, limit: int) -> YieldingSearch[list[Lock]]:
    """Return a page of the locks whose names start with `prefix` and sort after `after`."""
    table = state.tables.locks.by_name
    names = yield from names_after([table], after, limit, [prefix])
    return [table[name] for name in names]


def lock_circle(state: State, name: str, owner: str) -> list[str]:
    """Return the locks of the deadlock cycle that would arise if this owner waited for this
    lock."""
    return state.tables.locks.find_cycle(name, owner)

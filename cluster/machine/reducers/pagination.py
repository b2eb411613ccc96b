"""Pagination over large tables of queues, tasks and limits, without blocking the event loop."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from heapq import merge
from itertools import chain, groupby, islice, takewhile
from operator import itemgetter
from typing import Any

from cluster.machine.base.dict_with_sorted_index import (
    ITEMS_PER_YIELD,
    YieldingSearch,
    names_after,
    update_indexes,
)
from cluster.machine.reducers.tasks.views import declarations
from cluster.machine.state import State
from cluster.machine.stored.limits.rows import Limit, LimitSubject
from cluster.machine.stored.limits.tables.budgets import Account
from cluster.machine.stored.limits.tables.limits import is_scoped, without_scope


def first_rows_by[T](
    rows: Sequence[T], key: Callable[[T], Any], limit: int
) -> YieldingSearch[list[T]]:
    """Return the first `limit` rows in the order of `key`, for which no index exists. Rows whose
    key is None are omitted."""
    found: list[tuple[Any, T]] = []
    for start in range(0, len(rows), ITEMS_PER_YIELD):
        keyed = [(key(row), row) for row in rows[start : start + ITEMS_PER_YIELD]]
        candidates = [each for each in keyed if each[0] is not None]
        if candidates:
            found = sorted([*found, *candidates], key=itemgetter(0))[:limit]
        yield
    return [row for _, row in found]


def known_queues(
    state: State,
    after: str,
    limit: int,
    prefixes: Collection[str] = ("",),
    names: Collection[str] = (),
) -> YieldingSearch[list[str]]:
    """Return a page of the names of queues that have jobs, recently had jobs, or have settings. The
    arguments are those of `names_after`."""
    tables = state.tables
    name_tables = (tables.queues, tables.controls.queues, tables.limits.queues)
    return names_after(name_tables, after, limit, prefixes, names)


def known_tasks(
    state: State,
    after: str,
    limit: int,
    beginnings: Collection[str] = ("",),
    *,
    only_limited: bool = False,
    also: Collection[str] = (),
) -> YieldingSearch[list[str]]:
    """Return a page of the names of tasks that are paused, limited, declared or in `also`."""
    limited = state.tables.controls.tasks, state.tables.limits.tasks
    declared = state.tables.limits.tasks_in_code if only_limited else declarations(state).tasks
    names = yield from names_after((*limited, declared), after, limit, beginnings)
    return sorted({*names, *(name for name in also if name > after)})[:limit]


def _plain_keys(subjects: Iterable[LimitSubject]) -> Iterator[LimitSubject]:
    """Yield the keys and values behind the scoped subjects. A breaker with a value is a key's."""
    for kind, name, value in subjects:
        if is_scoped(name) and (kind == "key" or value):
            yield LimitSubject("key", without_scope(name), value)


def key_limits(
    state: State, prefix: str, after: tuple[str, str], limit: int
) -> YieldingSearch[list[Limit]]:
    """Return a page of the limits on keys that start with `prefix`, sorted by key and value. It
    includes the keys that code limits, and the values that have a lowered adaptive limit, an open
    declared breaker or a charged budget, even if they have no limit of their own."""
    limits = state.tables.limits
    accounts = state.tables.budget_spending.by_account
    yield from update_indexes([limits.by_subject, limits.lowered, accounts])
    cursor = LimitSubject("key", *after)
    first = max(cursor, LimitSubject("key", prefix))
    scoped = chain(limits.in_code, limits.lowered, state.tables.breakers.open)
    in_code = sorted(each for each in _plain_keys(scoped) if each >= first)
    lowered = (each for each in limits.lowered.keys_from(first) if not is_scoped(each.name))
    charged = (LimitSubject("key", *each[:2]) for each in accounts.keys_from(Account(*first[1:])))
    merged = merge(limits.by_subject.keys_from(first), lowered, in_code, charged)
    subjects = takewhile(
        lambda subject: subject.kind == "key" and subject.name.startswith(prefix),
        (subject for subject, _ in groupby(merged)),
    )
    return [limits.find(each) for each in islice((s for s in subjects if s > cursor), limit)]

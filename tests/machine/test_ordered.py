"""Tests paging through `PaginatedDict` by comparison with a fully sorted list."""

import random
from typing import Any

import pytest

from cluster.machine.base import dict_with_sorted_index
from cluster.machine.base.dict_with_sorted_index import PaginatedDict, YieldingSearch, names_after
from tests import nightly


def run(search: YieldingSearch[Any], between: Any = lambda: None) -> Any:
    while True:
        try:
            next(search)
        except StopIteration as done:
            return done.value
        between()


@pytest.mark.parametrize("seed", nightly.first(2, range(20)))
def test_pages_are_those_of_a_sorted_list(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The tables change between searches, and between the steps of a search."""
    monkeypatch.setattr(dict_with_sorted_index, "ITEMS_PER_YIELD", 5)
    monkeypatch.setattr(dict_with_sorted_index, "PENDING_MIN", 10)
    rng = random.Random(seed)
    tables = [PaginatedDict[str, int](), PaginatedDict[str, int]()]

    def name() -> str:
        return rng.choice(("a", "b.", "b.c", "")) + str(rng.randrange(60))

    def change() -> None:
        table = rng.choice(tables)
        for _ in range(rng.choice((0, 0, 1, 40))):
            if rng.random() < 0.6:
                table[name()] = 1
            elif table and rng.random() < 0.5:
                del table[rng.choice([*table])]
            else:
                table.pop(name(), None)

    for _ in range(200):
        change()
        place, limit = rng.choice(("", name(), "b.")), rng.randrange(1, 9)
        beginnings, names = rng.choice(((("",), ()), (("b.", "b.c"), ("a1", "a2", "b.3"))))
        found = run(names_after(tables, place, limit, beginnings, names), change)
        known = sorted(tables[0].keys() | tables[1].keys())
        fitting = [n for n in known if n > place and (n in names or n.startswith(beginnings))]
        assert found == fitting[:limit]


def test_a_later_page_needs_no_full_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    """After the first page has built the index, a search finishes in one step."""
    table = PaginatedDict[str, int]()
    for n in range(5_000):
        table[f"n{n:04}"] = n
    assert run(names_after([table], "", 2)) == ["n0000", "n0001"]
    table["n0000x"] = 1
    del table["n0001"]
    search = names_after([table], "n0000", 2)
    with pytest.raises(StopIteration) as done:  # in one step
        next(search)
    assert done.value.value == ["n0000x", "n0002"]


def test_the_list_of_pending_changes_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    table = PaginatedDict[str, int]()
    run(names_after([table], "", 2))
    for n in range(3 * dict_with_sorted_index.PENDING_MIN):
        table[str(n)] = n
        del table[str(n)]
    assert table._pending is None
    table["a"] = 1
    assert run(names_after([table], "", 2)) == ["a"]

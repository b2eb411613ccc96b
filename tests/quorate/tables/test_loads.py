"""Tests that a load resumes where the last one stopped, without gaps or duplicate rows."""

from typing import Any

import pytest
from tables_rig import Shop

from quorate.tables import LoadRefused, Query, copy, start_anew


def test_another_load_adds_what_is_new(shop: Shop) -> None:
    shop.sell(range(1, 26))
    first = copy(shop.source, shop.target, by="id", batch=10)
    assert (first.read, first.written, first.cursor) == (25, 25, {"id": 25})
    shop.sell(range(26, 31))
    assert copy(shop.source, shop.target, by="id", batch=10).written == 5
    assert copy(shop.source, shop.target, by="id", batch=10).read == 0
    assert shop.loaded() == [*range(1, 31)]


def test_a_load_that_died_goes_on_after_its_last_batch(shop: Shop) -> None:
    shop.sell(range(1, 31))

    def dies(row: dict[str, Any]) -> dict[str, Any]:
        if row["id"] == 15:
            raise ConnectionError("the service is away")  # the row is not at fault
        return row

    with pytest.raises(ConnectionError):
        copy(shop.source, shop.target, by="id", batch=10, transform=dies)
    assert shop.loaded() == [*range(1, 11)]
    assert copy(shop.source, shop.target, by="id", batch=10).read == 20
    assert shop.loaded() == [*range(1, 31)]


def test_the_newest_load_holds_the_table(shop: Shop) -> None:
    """An attempt that was presumed dead is fenced off and writes nothing more."""
    shop.sell(range(1, 31))

    def overtaken(row: dict[str, Any]) -> dict[str, Any]:
        if row["id"] == 15:
            copy(shop.source, shop.target, by="id", batch=10)
        return row

    with pytest.raises(LoadRefused, match="A newer load into orders has taken over"):
        copy(shop.source, shop.target, by="id", batch=10, transform=overtaken)
    assert shop.loaded() == [*range(1, 31)]


def test_changed_and_late_rows_are_found_by_their_key(shop: Shop) -> None:
    shop.add((1, 1, "2026-01-01 10:00:00"), (2, 2, "2026-01-01 12:00:00"))
    options: Any = {"by": "at", "key": "id"}
    copy(shop.source, shop.target, **options)
    # One row has changed, one has the cursor's timestamp, and one committed an hour late.
    shop.add((1, 9, "2026-01-01 12:30:00"), (3, 3, "2026-01-01 12:00:00"))
    shop.add((4, 4, "2026-01-01 11:00:00"))
    copy(shop.source, shop.target, **options)
    assert shop.loaded("id, amount") == [(1, 9), (2, 2), (3, 3)]
    copy(shop.source, shop.target, **options, late="2h")
    assert shop.loaded("id, amount") == [(1, 9), (2, 2), (3, 3), (4, 4)]


def test_options_that_could_silently_lose_rows_are_refused(shop: Shop) -> None:
    shop.add((1, 5, "2026-01-01 10:00:00"), (2, 5, "2026-01-01 10:00:00"), (3, 6, None))
    with pytest.raises(LoadRefused, match="Some rows have NULL in 'at'"):
        copy(shop.source, shop.target, by="at", key="id")
    for size in (1, 10):  # also where a batch ends between them
        with pytest.raises(LoadRefused, match="Several rows have the same amount"):
            copy(shop.source, shop.target, by="amount", batch=size, name=str(size))
    with pytest.raises(LoadRefused, match="Name their `key`"):
        dated = Query(shop.source.partition("#")[0], "SELECT * FROM orders WHERE id < 2")
        copy(dated, shop.target, by="at")
    with pytest.raises(LoadRefused, match=r"no column 'number'. Its columns are id, amount, at"):
        copy(shop.source, shop.target, by="number")
    with pytest.raises(ValueError, match="replace=True replaces all"):
        copy(shop.source, shop.target)
    with pytest.raises(ValueError, match="cannot read 'soon' as a duration"):
        copy(shop.source, shop.target, by="at", key="id", late="soon")
    with pytest.raises(ValueError, match="'money' is not a supported column type"):
        copy(shop.source, shop.target, by="id", types={"amount": "money"})
    with pytest.raises(LoadRefused, match="`types` names 'price'"):
        copy(shop.source, shop.target, by="id", types={"price": "DECIMAL(9, 2)"})


def test_another_source_under_an_old_cursor_is_refused(shop: Shop) -> None:
    shop.sell(range(1, 4))
    copy(shop.source, shop.target, by="id")
    shop.database.execute("CREATE TABLE returns AS SELECT id + 10 AS id, amount FROM orders")
    returns = shop.source.replace("#orders", "#returns")
    with pytest.raises(LoadRefused, match=r"Pass another `name` .* or call start_anew"):
        copy(returns, shop.target, by="id")
    copy(returns, shop.target, by="id", name="returns")
    assert shop.loaded() == [1, 2, 3, 11, 12, 13]
    start_anew(shop.target)
    assert shop.loaded() == []
    assert copy(shop.source, shop.target, by="id").written == 3


def test_replace_swaps_all_rows_atomically(shop: Shop) -> None:
    shop.sell(range(1, 31))
    copy(shop.source, shop.target, replace=True)
    shop.database.execute("DELETE FROM orders WHERE id > 25")
    shop.database.commit()
    seen = []

    def sees(row: dict[str, Any]) -> dict[str, Any]:
        seen.append(len(shop.loaded()))
        return row

    copy(shop.source, shop.target, replace=True, batch=10, transform=sees)
    assert set(seen) == {30}
    assert len(shop.loaded()) == 25
    with pytest.raises(LoadRefused, match=r"loaded from .* as a whole"):  # it would duplicate rows
        copy(shop.source, shop.target, by="id")


def test_replace_does_not_run_a_trigger_that_deletes_elsewhere(shop: Shop) -> None:
    shop.sell(range(1, 3))
    shop.copy.executescript(
        "CREATE TABLE orders (id); CREATE TABLE lines AS SELECT 9 AS id;"
        "INSERT INTO orders VALUES (9);"
        "CREATE TRIGGER sweep AFTER DELETE ON orders BEGIN DELETE FROM lines; END"
    )
    with pytest.raises(LoadRefused, match="trigger sweep"):
        copy(shop.source, shop.target, replace=True)
    assert shop.loaded() == shop.loaded(table="lines") == [9]


def test_a_transform_drops_and_splits_rows_and_rejects_them(shop: Shop) -> None:
    shop.sell(range(1, 7))

    def clean(row: dict[str, Any]) -> Any:
        if row["id"] == 2:
            return None
        if row["id"] == 3:
            raise ValueError("no customer")
        parts = 2 if row["id"] == 4 else 1
        return [{"id": row["id"], "part": part} for part in range(parts)]

    done = copy(shop.source, shop.target, by="id", transform=clean)
    assert (done.read, done.written, done.rejected) == (6, 5, 1)
    assert shop.loaded("id, part") == [(1, 0), (4, 0), (4, 1), (5, 0), (6, 0)]
    ((reason, row),) = shop.loaded("reason, row_json", "quorate_rejected")
    assert (reason, '"id": 3' in row) == ("ValueError: no customer", True)


def test_parts_of_a_row_need_keys_of_their_own(shop: Shop) -> None:
    shop.sell(range(1, 4))

    def split(row: dict[str, Any]) -> list[dict[str, Any]]:
        return [row | {"part": 1}, row | {"part": 2}]

    with pytest.raises(LoadRefused, match="several rows with the same id"):
        copy(shop.source, shop.target, by="id", key="id", transform=split)
    for _ in range(2):
        copy(shop.source, shop.target, by="id", key=["id", "part"], late=5, transform=split)
    assert shop.loaded() == [1, 1, 2, 2, 3, 3]


def test_rows_that_the_table_refuses_are_set_aside_until_they_are_too_many(shop: Shop) -> None:
    shop.sell(range(1, 21))
    shop.copy.execute("CREATE TABLE orders (amount, ID INTEGER CHECK (id % 5 > 0), note)")
    with pytest.raises(LoadRefused, match=r"4 rows were rejected, more than rejected_max=3.*CHECK"):
        copy(shop.source, shop.target, by="id", rejected_max=3)
    assert shop.loaded() == []
    assert copy(shop.source, shop.target, by="id", rejected_max=4).rejected == 4
    assert shop.loaded() == [number for number in range(1, 21) if number % 5]
    assert len(shop.loaded("reason", "quorate_rejected")) == 4


def test_names_that_need_quotes(shop: Shop) -> None:
    shop.database.execute('CREATE TABLE "the ""lines"" of" ("from" INTEGER, "1 %s" TEXT)')
    shop.database.execute("""INSERT INTO "the ""lines"" of" VALUES (1, 'é')""")
    shop.database.commit()
    copy(shop.source.replace("#orders", '#"the ""lines"" of"'), shop.target, by="from")
    assert shop.loaded('"from", "1 %s"') == [(1, "é")]

"""Rejected rows cause a warning, never empty a target, and can be loaded again."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from tables_rig import Shop, warnings_in

from quorate.application.context import CURRENT, Context, Port
from quorate.contrib.tables.table_urls import open_store
from quorate.tables import LoadRefused, copy, start_anew

STRICT = "CREATE TABLE orders (id INTEGER, amount DECIMAL(10, 2) CHECK (amount >= 0))"


@pytest.fixture(params=["sqlite", "duckdb", "pg"])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "pg":
        return str(request.getfixturevalue("pg").url)
    if request.param == "duckdb":
        pytest.importorskip("duckdb")
    return f"{request.param}:///{tmp_path}/target.db"


def ask(database: str, statement: str) -> list[Any]:
    with closing(open_store(database, creates=True)) as store:
        if statement.startswith("SELECT"):
            return [row[0] for row in store.ask(statement)]
        store.do(statement)
        return []


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize("options", [{"by": "id"}, {"by": "at", "key": "id"}])
def test_rejected_rows_are_loaded_once_they_are_corrected(
    options: Any, database: str, shop: Shop, caplog: Any
) -> None:
    def check(row: dict[str, Any]) -> dict[str, Any]:
        if row["amount"] == 13:
            raise ValueError("unlucky \0 \udc80")
        return row

    def load(**more: Any) -> Any:
        return copy(shop.source, f"{database}#orders", transform=check, **options, **more)

    start_anew(shop.target)  # A table that does not exist yet is no error.
    ask(database, STRICT)
    shop.sell(range(1, 7))
    # The transform, the conversion and the table each reject one row.
    shop.add(
        *((at, amount, "2026-01-01 10:00:00") for at, amount in ((2, 13), (3, 0.001), (4, -1)))
    )
    assert load().rejected == 3
    assert "3 rows were rejected" in warnings_in(caplog)
    shop.sell(range(2, 4))
    assert load(retry_rejected=True).rejected == 1
    assert "1 row was rejected" in warnings_in(caplog)
    assert ask(database, "SELECT count(*) FROM quorate_rejected") == [1]
    shop.sell(range(4, 5))
    for _ in range(2):
        load(retry_rejected=True)
    assert not warnings_in(caplog)
    assert ask(database, "SELECT id FROM orders ORDER BY id") == [1, 2, 3, 4, 5, 6]
    assert ask(database, "SELECT count(*) FROM quorate_rejected") == [0]


@pytest.mark.real
def test_rejections_of_an_earlier_release_are_kept(database: str, shop: Shop, caplog: Any) -> None:
    shop.sell(range(1, 3))
    copy(shop.source, f"{database}#orders", by="id")
    ask(database, "ALTER TABLE quorate_rejected DROP COLUMN locator")
    ask(database, "INSERT INTO quorate_rejected VALUES ('orders', '', '{}', 'why', '')")
    copy(shop.source, f"{database}#orders", by="id", retry_rejected=True)
    assert "1 rejected rows were not retried" in warnings_in(caplog)
    assert ask(database, "SELECT reason FROM quorate_rejected") == ["why"]
    start_anew(f"{database}#missing")


@pytest.mark.parametrize("key", [(), ("id", "part")])
@pytest.mark.parametrize("how", ["transform", "transform_batch"])
def test_a_retry_never_duplicates_the_parts_of_a_row(
    how: str, key: Any, shop: Shop, caplog: Any
) -> None:
    def split(given: Any) -> list[dict[str, Any]]:
        rows = given if isinstance(given, list) else [given]
        return [row | more for row in rows for more in ({"part": 1, "amount": 0}, {"part": 2})]

    options: Any = {"by": "id", "key": key, how: split}
    shop.copy.execute(STRICT)
    shop.add((1, 1, None), (2, -1, None), (3, 1, None))
    copy(shop.source, shop.target, **options)
    shop.add((2, 1, None))
    copy(shop.source, shop.target, **options, retry_rejected=True)
    assert shop.loaded() == ([1, 1, 2, 2, 3, 3] if key else [1, 1, 2, 3, 3])
    assert ("not retried" in warnings_in(caplog)) == (not key)


def test_a_rejected_row_that_has_left_the_source_stays_recorded(shop: Shop, caplog: Any) -> None:
    shop.add((1, "many", None), (2, 1, None))
    copy(shop.source, shop.target, by="id")
    shop.database.executescript("DELETE FROM orders WHERE id = 1")
    copy(shop.source, shop.target, by="id", retry_rejected=True)
    assert "no longer in the source" in warnings_in(caplog)
    assert len(shop.loaded("reason", "quorate_rejected")) == 1


def test_the_warning_reaches_the_log_of_the_job(shop: Shop) -> None:
    lines: list[str] = []

    class Recording(Port):
        def report_log(self, context: Context, text: str) -> None:
            lines.append(text)

    shop.add((1, "many", None))
    context = Context(1, 1, "load", port=Recording())
    token = CURRENT.set(lambda: context)
    try:
        copy(shop.source, shop.target, by="id")
    finally:
        CURRENT.reset(token)
    assert "WARNING: 1 row was rejected" in lines[-1]


def test_a_target_is_not_replaced_if_every_row_is_rejected(shop: Shop) -> None:
    shop.add((1, 1, None))
    copy(shop.source, shop.target, replace=True)
    shop.add((1, "many", None))
    with pytest.raises(LoadRefused, match="orders was not replaced"):
        copy(shop.source, shop.target, replace=True)
    assert shop.loaded("amount") == [1]
    shop.add((1, 2, None))
    copy(shop.source, shop.target, replace=True)
    assert shop.loaded("reason", "quorate_rejected") == []


def test_the_file_of_rejected_rows_describes_the_latest_load(
    shop: Shop, tmp_path: Path, caplog: Any
) -> None:
    pytest.importorskip("duckdb")
    shop.add((1, 1, None), (2, "many", None))
    copy(shop.source, str(tmp_path / "a.csv"))
    assert "a.csv.rejected.csv" in warnings_in(caplog)
    assert "many" in (tmp_path / "a.csv.rejected.csv").read_text()
    shop.add((2, 2, None))
    copy(shop.source, str(tmp_path / "a.csv"))
    assert not (tmp_path / "a.csv.rejected.csv").exists()

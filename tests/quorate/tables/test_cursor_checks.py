"""A cursor that would skip rows is refused, or the rows arrive and the load warns."""

from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest
from tables_rig import Postgres, Shop, warnings_in

from quorate.tables import LoadRefused, copy

RANDOM = UUID("f47ac10b-58cc-4372-a567-0e02b2c3d479")
ORDERED = UUID("018f3e5c-58cc-7372-a567-0e02b2c3d479")
BY_TIME: Any = {"by": "at", "key": "id"}


@pytest.mark.parametrize("value", [str(RANDOM), RANDOM.hex, RANDOM.bytes])
def test_random_uuids_are_refused(value: Any, shop: Shop) -> None:
    shop.add((1, value, None))
    with pytest.raises(LoadRefused, match="amount holds random UUIDs"):
        copy(shop.source, shop.target, by="amount")


@pytest.mark.counts_work
@pytest.mark.real
def test_uuids_in_postgresql(pg: Postgres, caplog: pytest.LogCaptureFixture) -> None:
    pg.run(f"CREATE TABLE a AS SELECT '{RANDOM}'::uuid AS id, '{ORDERED}'::uuid AS v7, now() AS at")
    with pytest.raises(LoadRefused, match="id holds random UUIDs"):
        copy(pg.table("a"), pg.table("b"), by="id")
    assert [copy(pg.table("a"), pg.table("b"), by="v7").written for _ in range(2)] == [1, 0]
    assert not warnings_in(caplog)
    copy(pg.table("a"), pg.table("c"), by=["at", "id"])
    assert "id holds random UUIDs" in warnings_in(caplog)


@pytest.mark.parametrize(
    ("value", "is_doubtful"),
    [("ann", True), ("9", True), ("INV-0042", False), (str(ORDERED), False), (ORDERED.hex, False)],
)
def test_text_cursors(value: str, is_doubtful: bool, shop: Shop, caplog: Any) -> None:
    shop.database.executescript(f"CREATE TABLE a (id TEXT); INSERT INTO a VALUES ('{value}')")
    copy(shop.source.replace("#orders", "#a"), shop.target, by="id")
    assert ("id holds text" in warnings_in(caplog)) == is_doubtful


@pytest.mark.parametrize("size", [1, 10])
@pytest.mark.parametrize(
    ("first", "later", "future"),
    [
        ("2025-01-01 10:00:00", "2025-01-02 10:00:00", "2099-01-01 00:00:00"),
        (1_735_725_600_000, 1_735_812_000_000, 4_070_908_800_000),
    ],
)
def test_a_row_in_the_future_does_not_hide_later_changes(
    first: Any, later: Any, future: Any, size: int, shop: Shop, caplog: Any
) -> None:
    shop.add((1, 1, first), (2, 2, future))
    options = {**BY_TIME, "batch": size, "types": {"at": "TEXT"}}
    assert copy(shop.source, shop.target, **options).cursor == {"at": first}
    assert "in the future" in warnings_in(caplog)
    shop.add((3, 3, later))
    copy(shop.source, shop.target, **options)
    assert shop.loaded() == [1, 2, 3]


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize("future", ["2099-01-01", "infinity"])
def test_the_future_in_postgresql(future: str, pg: Postgres, caplog: Any) -> None:
    pg.run(
        "CREATE TABLE a (id int, at timestamptz);"
        f"INSERT INTO a VALUES (1, '2025-01-01'), (2, '{future}')"
    )
    with pytest.raises(LoadRefused, match="in the future"):
        copy(pg.table("a"), pg.table("keyless"), by=["at", "id"])
    copy(pg.table("a"), pg.table("b"), **BY_TIME, late="1h")
    # Earlier releases stored such a cursor.
    pg.run(f"""UPDATE quorate_loads SET cursor = '[["str", "{future}"]]'""")
    pg.run("INSERT INTO a VALUES (3, '2025-02-01')")
    copy(pg.table("a"), pg.table("b"), **BY_TIME, late="1h")
    assert "reads all rows again" in warnings_in(caplog)
    assert pg.run("SELECT id FROM b ORDER BY id") == [(1,), (2,), (3,)]


@pytest.mark.parametrize(
    ("first", "later"),
    [
        ("2025-01-01T10:00:00", "2025-01-01 11:00:00"),
        ("2025-01-01 10:00:00+09:00", "2025-01-01 03:00:00+00:00"),
        ("2025-01-01T10:00:00Z", "2025-01-01T10:00:00.5Z"),
    ],
)
def test_mixed_timestamp_formats(first: str, later: str, shop: Shop, caplog: Any) -> None:
    shop.add((1, 1, first))
    copy(shop.source, shop.target, **BY_TIME, late="1h")
    copy(shop.source, f"{shop.target}2", by=["at", "id"])
    assert not warnings_in(caplog)
    shop.add((2, 2, later))
    copy(shop.source, shop.target, **BY_TIME, late="1h")
    assert "mixes timestamp formats" in warnings_in(caplog)
    assert shop.loaded() == [1, 2]
    with pytest.raises(LoadRefused, match="mixes timestamp formats"):
        copy(shop.source, f"{shop.target}2", by=["at", "id"])


@pytest.mark.parametrize("other", [1_735_812_000, "02/01/2025", "31.01.2025", ""])
def test_values_that_are_not_iso_timestamps_are_refused(other: Any, shop: Shop) -> None:
    shop.add((1, 1, "2025-01-01 10:00:00"), (2, 2, other))
    with pytest.raises(LoadRefused, match="do not sort in order of time"):
        copy(shop.source, shop.target, **BY_TIME)


def test_late_needs_the_unit_of_its_column(shop: Shop, caplog: Any) -> None:
    options = {**BY_TIME, "types": {"at": "BIGINT"}}
    shop.add((1, 1, 1_735_725_600_000))
    for late in ("1h", timedelta(hours=1)):
        with pytest.raises(LoadRefused, match="late=3_600_000"):
            copy(shop.source, shop.target, **options, late=late)
    for name, late, unit in (("ms", 3_600_000, 1000), ("s", "1h", 1)):
        shop.database.execute("DELETE FROM orders")
        shop.add((1, 1, 1_735_725_600 * unit))
        copy(shop.source, shop.target + name, **options, late=late)
        shop.add((2, 2, 1_735_722_600 * unit))
        copy(shop.source, shop.target + name, **options, late=late)
        assert shop.loaded(table="orders" + name) == [1, 2]
    assert not warnings_in(caplog)
    shop.sell(range(1, 3))
    copy(shop.source, shop.target, **BY_TIME, late=5)
    assert "late=5 has no unit" in warnings_in(caplog)
    with pytest.raises(ValueError, match="not negative"):
        copy(shop.source, shop.target, **BY_TIME, late=-5)


def test_a_source_that_restarts_its_ids_is_reported(shop: Shop, caplog: Any) -> None:
    shop.sell(range(1, 6))
    copy(shop.source, shop.target, by="id")
    shop.database.execute("DELETE FROM orders")
    shop.sell(range(1, 3))
    copy(shop.source, shop.target, by="id")
    assert "the cursor is already at 5" in warnings_in(caplog)


def test_a_cursor_does_not_outlive_its_table(shop: Shop) -> None:
    shop.sell(range(1, 6))
    copy(shop.source, shop.target, by="id")
    shop.copy.execute("DROP TABLE orders")
    assert copy(shop.source, shop.target, by="id").written == 5


def test_a_failed_replacement_keeps_the_cursor(shop: Shop) -> None:
    shop.sell(range(1, 6))
    copy(shop.source, shop.target, by="id")

    def fails(row: dict[str, Any]) -> dict[str, Any]:
        if row["id"] == 4:
            raise ConnectionError("The service is unavailable.")
        return row

    with pytest.raises(ConnectionError):
        copy(shop.source, shop.target, replace=True, batch=2, transform=fails)
    assert copy(shop.source, shop.target, by="id").written == 0

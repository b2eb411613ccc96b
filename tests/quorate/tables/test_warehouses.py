"""Tests of loads with the types of each database, and with CSV files in common dialects."""

import gzip
from contextlib import closing
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from tables_rig import Shop

from quorate.contrib.tables import target_writer as writing
from quorate.contrib.tables.table_urls import open_store
from quorate.tables import CSV, LoadRefused, copy

if TYPE_CHECKING:
    from chaos.live.databases import Database

duckdb = pytest.importorskip("duckdb")


def rows_of(path: Path, statement: str) -> list[Any]:
    with closing(duckdb.connect(str(path))) as connection:
        found: list[Any] = connection.execute(statement).fetchall()
        return found


def read(file: CSV | Path, folder: Path) -> list[Any]:
    """Loads a file into a fresh DuckDB table, and returns its rows."""
    source = file if isinstance(file, CSV) else str(file)
    copy(source, f"duckdb:///{folder}/read.db#rows", replace=True)
    return rows_of(folder / "read.db", "FROM rows")


def test_loose_types_of_sqlite_become_strict_ones(shop: Shop, tmp_path: Path) -> None:
    shop.database.execute(
        "CREATE TABLE loose (id INTEGER PRIMARY KEY, paid BOOLEAN, price DECIMAL(9, 2), n, "
        "at TIMESTAMP, zip TEXT, big)"
    )
    rows = [
        (1, 1, 0.1, 1, "2026-01-01 10:00:00", "01234", 2**62),
        (2, 0, 3, None, "2026-01-01T10:00:00+02:00", None, None),
        (3, "perhaps", 1.005, 2, "soon", "", 1),
    ]
    shop.database.executemany("INSERT INTO loose VALUES (?, ?, ?, ?, ?, ?, ?)", rows)
    shop.database.commit()
    target = tmp_path / "warehouse.db"
    done = copy(shop.source.replace("#orders", "#loose"), f"duckdb:///{target}#loose", by="id")
    assert done.rejected == 1
    assert rows_of(target, "FROM loose") == [
        (1, True, Decimal("0.10"), 1, datetime(2026, 1, 1, 10), "01234", 2**62),
        (2, False, Decimal("3.00"), None, datetime(2026, 1, 1, 8), None, None),
    ]
    assert (
        "'perhaps' is not a valid bool"
        in rows_of(target, "SELECT reason FROM quorate_rejected")[0][0]
    )


def test_rows_of_a_warehouse_are_updated_by_their_key(shop: Shop, tmp_path: Path) -> None:
    target = tmp_path / "warehouse.db"
    options: Any = {"by": "at", "key": "id", "batch": 2}
    shop.sell(range(1, 6))
    copy(shop.source, f"duckdb:///{target}#orders", **options)
    shop.add((2, 99, "2026-01-02 10:00:00"))
    copy(shop.source, f"duckdb:///{target}#orders", **options)
    assert rows_of(target, "SELECT count(*), max(amount) FROM orders") == [(5, Decimal("99.00"))]
    back = f"{shop.target}_back"
    for _ in range(2):
        copy(f"duckdb:///{target}#orders", back, by=["at", "id"], key="id")
    assert shop.loaded(table="orders_back") == [1, 2, 3, 4, 5]


def test_a_load_that_takes_over_waits_for_the_batch_that_is_written(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the new load would resume from a stale cursor and duplicate rows."""
    monkeypatch.setattr(writing, "TRIES", 1)
    address = f"duckdb:///{tmp_path}/warehouse.db"
    with closing(open_store(address, creates=True)) as older, closing(open_store(address)) as newer:
        older.do("CREATE TABLE orders (id BIGINT)")
        writes = writing.TargetWriter(older, '"orders"', "", ())
        writes.take_over("shop", ["id"])
        older.begin()
        writes._check_holder(writing.Progress('[["int", "7"]]'))
        with pytest.raises(duckdb.TransactionException):
            writing.TargetWriter(newer, '"orders"', "", ()).take_over("shop", ["id"])
        older.commit()
        found = writing.TargetWriter(newer, '"orders"', "", ()).take_over("shop", ["id"])
        assert found.cursor == '[["int", "7"]]'


@pytest.mark.real
def test_types_of_postgresql_come_back_as_they_were(postgresql: Database, tmp_path: Path) -> None:
    import psycopg

    with psycopg.connect(postgresql.url, autocommit=True) as link:
        link.execute(
            "CREATE TABLE things (id bigint, exact numeric(30, 5), many text[], tree jsonb, "
            "at timestamptz, day date, raw bytea, id2 uuid, far numeric, wait interval)"
        )
        link.execute(
            "INSERT INTO things VALUES (1, 1234567890123456789.12345, '{a,b}', '{\"a\": [1]}', "
            "'2026-01-01 10:00+02', '2026-01-01', '\\x00ff', "
            "'00000000-0000-0000-0000-000000000001', 1.5, '1 day')"
        )
        link.execute("INSERT INTO things (id, at, day) VALUES (2, 'infinity', '-infinity')")
        warehouse = f"duckdb:///{tmp_path}/warehouse.db#things"
        copy(f"{postgresql.url}#things", warehouse, by="id")
        copy(warehouse, f"{postgresql.url}#back", by="id", key="id")
        copy(warehouse, f"{postgresql.url}#back", by="id", key="id")
        columns = "id, exact, many::text, tree, at::text, day::text, raw, id2, far, wait::text"
        before = link.execute(f"SELECT {columns} FROM things ORDER BY id").fetchall()
        columns = columns.replace("many::text", "translate(many::text, '[]\" ', '{}')")
        assert link.execute(f"SELECT {columns} FROM back ORDER BY id").fetchall() == before
        assert before[1][4:6] == ("infinity", "-infinity")


@pytest.mark.real
def test_the_time_24_00_is_copied_exactly_or_refused(postgresql: Database, tmp_path: Path) -> None:
    import psycopg

    with psycopg.connect(postgresql.url, autocommit=True) as link:
        link.execute("CREATE TABLE shifts AS SELECT 1 AS id, '24:00:00'::time AS ends")
        copy(f"{postgresql.url}#shifts", f"{postgresql.url}#same_shifts", by="id")
        assert link.execute("SELECT ends::text FROM same_shifts").fetchall() == [("24:00:00",)]
    for options in ({"by": "id"}, {"replace": True}):
        with pytest.raises(LoadRefused, match=r"24:00:00.*::text"):
            copy(f"{postgresql.url}#shifts", f"duckdb:///{tmp_path}/w.db#shifts", **options)


def test_a_target_file_appears_atomically(shop: Shop, tmp_path: Path) -> None:
    shop.sell(range(1, 31))
    for name in ("orders.parquet", "orders.csv", "orders.csv.gz"):
        path = tmp_path / name
        seen = []

        def sees(row: dict[str, Any], path: Path = path, seen: list[bool] = seen) -> dict[str, Any]:
            seen.append(path.exists())
            return row

        assert copy(shop.source, str(path), batch=10, transform=sees).written == 30
        assert seen == [False] * 30
        assert len(read(path, tmp_path)) == 30
    assert not [path for path in tmp_path.iterdir() if path.name.startswith(".")]
    assert gzip.decompress(path.read_bytes()).startswith(b"id,amount,at\n")


@pytest.mark.parametrize(
    ("content", "options"),
    [
        ("id,name,price\n1,Zoë,3.5\n2,,4\n", {}),
        ("\ufeffid;name;price\r\n1;Zoë;3.5\r\n\r\n2;;4\r\n", {}),
        ('sep=;\r\n"id";"name";"price"\r\n1;"Zoë";3,50\r\n2;;4\r\n', {"decimal": ","}),
        ("Sales of May\n\nid\tname\tprice\n1\tZoë\t3.5\n2\t\t4\n", {"skip": 1, "delimiter": "\t"}),
        ("1|Zoë|3.5\n2||4\n", {"names": ["id", "name", "price"]}),
        ("id,name,price,\r\n1,Zoë, 3.5,\n   \n,,,\r\n2,,4,\r\n", {}),
    ],
)
def test_csv_as_people_save_it(content: str, options: Any, tmp_path: Path) -> None:
    for encoding in ("utf-8", "cp1252", "utf-16"):
        if encoding == "cp1252" and "\ufeff" in content:
            continue
        path = tmp_path / f"{encoding}.csv"
        path.write_bytes(content.encode(encoding))
        told = {"encoding": encoding} if encoding == "cp1252" else {}
        assert read(CSV(str(path), **options, **told), tmp_path) == [(1, "Zoë", 3.5), (2, None, 4)]


def test_csv_that_can_be_read_in_two_ways(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_bytes("id,name\n1,Zoë\n".encode("cp1252"))
    with pytest.raises(LoadRefused, match="encoding='cp1252'"):
        read(path, tmp_path)
    path.write_text("a,b;c\n1,2;3\n")
    with pytest.raises(LoadRefused, match="delimiter=';'"):
        read(path, tmp_path)
    path.write_text("Sales of May,,\nid,name,price\n1,Ann,2\n")
    with pytest.raises(LoadRefused, match="skip=1"):
        read(path, tmp_path)
    # Numbers with a leading zero and dates with an ambiguous order stay text.
    path.write_text("zip,day,iso\n01234,01/02/2026,2026-02-01\n50667,03/02/2026,\n")
    assert read(path, tmp_path)[0][:2] == ("01234", "01/02/2026")


def test_files_go_into_a_warehouse_and_back_without_python(shop: Shop, tmp_path: Path) -> None:
    """The rows pass through Python only if the table needs other types."""
    shop.sell(range(1, 31))
    copy(shop.source, str(tmp_path / "a.csv"))
    warehouse = f"duckdb:///{tmp_path}/warehouse.db#orders"
    for _ in range(2):
        assert copy(str(tmp_path / "a.csv"), warehouse, replace=True).written == 30
    assert copy(warehouse, str(tmp_path / "b.csv")).written == 30
    before = (tmp_path / "a.csv").read_text().splitlines()
    assert len((tmp_path / "b.csv").read_text().splitlines()) == len(before) == 31
    with closing(duckdb.connect(str(tmp_path / "warehouse.db"))) as connection:
        connection.execute("ALTER TABLE orders ALTER amount TYPE DECIMAL(9, 1)")
    done = copy(str(tmp_path / "a.csv"), warehouse, replace=True)
    assert (done.written, done.rejected) == (15, 15)  # 0.25 needs two decimal places


def test_what_a_dead_load_left_beside_a_file_is_removed(shop: Shop, tmp_path: Path) -> None:
    shop.sell(range(1, 4))
    left = tmp_path / ".orders.csv.abc.loading"
    left.mkdir()
    copy(shop.source, str(tmp_path / "orders.csv"))
    assert not left.exists()

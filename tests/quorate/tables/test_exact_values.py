"""Types come from the catalogue, and a value that its column would change is rejected."""

from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from tables_rig import Postgres, Shop, duck

from quorate.contrib.tables.column_types import ColumnKind, convert_value
from quorate.tables import LoadRefused, Query, copy

pytest.importorskip("duckdb")


@pytest.mark.real
def test_a_numeric_without_precision_keeps_its_digits(pg: Postgres, tmp_path: Path) -> None:
    pg.run(
        "CREATE TABLE rates (id int, rate numeric);"
        "INSERT INTO rates VALUES (1, 0.000000000437), (2, 0.123456789012)"
    )
    target = f"duckdb:///{tmp_path}/w.db#rates"
    assert copy(pg.table("rates"), target, by="id").rejected == 0
    pg.run("INSERT INTO rates VALUES (3, 0.123456789012), (4, 1e-13), (5, 'NaN'), (6, 1e30)")
    assert copy(pg.table("rates"), target, by="id").rejected == 3
    exact = ["0.000000000437", "0.123456789012", "0.123456789012"]
    assert duck(tmp_path / "w.db", "SELECT rate FROM rates") == [(Decimal(it),) for it in exact]
    copy(pg.table("rates"), str(tmp_path / "a.csv"), batch=1)
    lines = (tmp_path / "a.csv").read_text().splitlines()[1:]
    assert [line[2:] for line in lines] == [*exact, "0.0000000000001", "NaN", "1" + "0" * 30]


@pytest.mark.real
def test_postgresql_types_arrive_in_postgresql(pg: Postgres) -> None:
    pg.run(
        r"""
        CREATE TYPE appointment_status AS ENUM ('open', 'done', '');
        CREATE TYPE date_point AS (x int, y text);
        CREATE DOMAIN timestamp_count AS int;
        CREATE TABLE a (id int, tags text[], span int8range, status appointment_status,
            p date_point, n timestamp_count, grid numeric[], raw json, t time, at timestamp,
            wait interval, docs jsonb[]);
        INSERT INTO a VALUES (1, '{a,"b,\"c",NULL,"NULL"}', '[1,5)', 'open', '(1,"x y")', 7,
            '[0:1][1:1]={{1.50},{2}}', '{"a": 1, "a": 2}', '24:00', '0044-03-15 BC',
            '-1 day +2 hours', ARRAY['[1]'::jsonb, 'null']);
        INSERT INTO a (id, tags, span, status) VALUES (2, '{}', 'empty', '');
        CREATE TABLE b (LIKE a)
        """
    )
    before = pg.run("SELECT a::text FROM a ORDER BY id")
    cases: Any = {"b": {"by": "id", "key": "id"}, "c": {"by": "id"}, "d": {"replace": True}}
    for name, options in cases.items():
        assert copy(pg.table("a"), pg.table(name), **options).rejected == 0
        assert pg.run(f"SELECT {name}::text FROM {name} ORDER BY id") == before
    types = "SELECT pg_typeof(tags)::text, pg_typeof(span)::text, pg_typeof(status)::text FROM c"
    assert pg.run(types)[0] == ("text[]", "int8range", "appointment_status")


@pytest.mark.real
def test_special_postgresql_types_do_not_round(pg: Postgres) -> None:
    pg.run(
        "CREATE TABLE a (id int, price text, wait interval); INSERT INTO a VALUES "
        "(1, '1.25', '1s'), (2, '1.255', '1s'), (3, '$2', '1.5s'), (4, '$2', NULL);"
        "CREATE TABLE b (id int, price money, wait interval(0))"
    )
    assert copy(pg.table("a"), pg.table("b"), by="id").rejected == 2
    assert pg.run("SELECT id FROM b") == [(1,), (4,)]


@pytest.mark.real
def test_a_type_that_the_target_lacks_becomes_text(
    pg: Postgres, postgresql: Any, shop: Shop
) -> None:
    pg.run(
        "CREATE TYPE appointment_status AS ENUM ('open');"
        "CREATE TABLE a AS SELECT 1 AS id, 'open'::appointment_status AS s, int4range(1, 5) AS r"
    )
    copy(pg.table("a"), f"{postgresql.url}#a", by="id")
    copy(f"{postgresql.url}#a", shop.target, by="id")
    assert shop.loaded("s, r") == [("open", "[1,5)")]


@pytest.mark.real
def test_arrays_pass_through_json(pg: Postgres, tmp_path: Path) -> None:
    pg.run(
        r"""
        CREATE TABLE a (id int, tags text[], prices numeric[], raw bytea[]);
        INSERT INTO a VALUES (1, '{"a\\","\"",NULL,""}', '{{1.25},{3}}', ARRAY['\x00ff'::bytea]),
            (2, '{}', '{1.255}', NULL);
        CREATE TABLE b (id int, tags text[], prices numeric(5, 2)[], raw bytea[]);
        CREATE TABLE earlier (id int, tags jsonb)
        """
    )
    copy(pg.table("a"), str(tmp_path / "a.parquet"))
    assert copy(str(tmp_path / "a.parquet"), pg.table("b"), by="id").rejected == 1
    assert pg.run("TABLE b") == pg.run("SELECT * FROM a WHERE id = 1")
    copy(pg.table("a"), pg.table("earlier"), by="id")
    assert pg.run("SELECT tags FROM earlier ORDER BY id") == [(["a\\", '"', None, ""],), ([],)]


def test_duckdb_types_arrive_in_duckdb_and_parquet(tmp_path: Path) -> None:
    duck(
        tmp_path / "a.db",
        """CREATE TABLE a AS SELECT 1 AS id, 123456789012345678901234567891::HUGEINT AS n,
        ['a, b', 'it''s', NULL, 'NULL', '', ' \\'] AS tags, {'x': 1.25, 'y': '}'} AS s,
        '2026-01-01 10:00:00.123456789'::TIMESTAMP_NS AS ns, INTERVAL 90 MINUTES AS wait""",
    )
    source, before = (
        f"duckdb:///{tmp_path}/a.db#a",
        duck(tmp_path / "a.db", "SELECT a::text FROM a"),
    )
    copy(source, f"duckdb:///{tmp_path}/b.db#a", by="id")
    assert duck(tmp_path / "b.db", "SELECT a::text FROM a") == before
    for types in ({}, {"id": "INTEGER"}):  # DuckDB exports by itself, or through Python.
        copy(source, str(tmp_path / "a.parquet"), types=types)
        assert duck(":memory:", f"SELECT a::text FROM '{tmp_path}/a.parquet' AS a") == before
    fine = Query(source.partition("#")[0], "SELECT INTERVAL 1 MICROSECOND AS wait")
    with pytest.raises(LoadRefused, match="Parquet cannot hold the interval in wait"):
        copy(fine, str(tmp_path / "b.parquet"))


def test_numbers_in_a_duckdb_struct_are_not_rounded(shop: Shop, tmp_path: Path) -> None:
    shop.sell(range(1, 5))
    duck(tmp_path / "w.db", "CREATE TABLE t (id INT, s STRUCT(v DECIMAL(4, 1)[], note TEXT))")

    def nest(row: dict[str, Any]) -> dict[str, Any]:
        return {"id": row["id"], "s": {"v": [row["amount"]], "note": "a, 'b'"}}

    assert copy(shop.source, f"duckdb:///{tmp_path}/w.db#t", by="id", transform=nest).rejected == 2
    assert duck(tmp_path / "w.db", "SELECT id, s.note FROM t") == [(2, "a, 'b'"), (4, "a, 'b'")]


@pytest.mark.real
def test_sqlite_does_not_change_values_by_affinity(pg: Postgres, shop: Shop) -> None:
    pg.run(
        "CREATE TABLE a (id int, zip text, v float8);"
        "INSERT INTO a VALUES (1, '01234', 1), (2, '50667', 'NaN'), (3, 'EC1', 'Infinity')"
    )
    shop.copy.execute("CREATE TABLE orders (id INTEGER, zip STRING, v REAL)")
    assert copy(pg.table("a"), shop.target, by="id").rejected == 2
    assert shop.loaded("zip, v") == [("EC1", float("inf"))]


@pytest.mark.real
def test_unknown_sqlite_type_names_are_not_guessed(shop: Shop, pg: Postgres) -> None:
    shop.database.executescript(
        "CREATE TABLE a (id INTEGER, s APPOINTMENT_STATUS, n UNSIGNED BIG INT, t DATETIME);"
        "INSERT INTO a VALUES (1, 'open', 5, NULL), (2, 'done', 6, '2026-01-01 10:00:00.1234567')"
    )
    source = shop.source.replace("#orders", "#a")
    assert copy(source, pg.table("a"), by="id").rejected == 1
    assert pg.run("SELECT s, n FROM a") == [("open", 5)]
    copy(source, shop.target, by="id")
    assert shop.loaded("t") == [None, "2026-01-01 10:00:00.1234567"]


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (2**53 + 1, ColumnKind("double")),
        ("1e999", ColumnKind("double")),
        (16777217, ColumnKind("single")),
        (1e300, ColumnKind("single")),
        (123456789012345.6, ColumnKind("decimal", 38)),
        ("1_000", ColumnKind("integer")),
        ("12E3", ColumnKind("integer")),
        ("10:00:00+02:00", ColumnKind("time")),
        ("23:59:59.7", ColumnKind("time", fraction=0)),
        ("abc  ", ColumnKind("text", 3)),
        ("\\x00\\xFF", ColumnKind("bytes")),
    ],
)
def test_values_that_a_column_would_change(value: Any, kind: ColumnKind) -> None:
    with pytest.raises(ValueError, match=r"has|would|is|looks"):
        convert_value(value, kind)


def test_floats_stand_for_their_shortest_form() -> None:
    assert convert_value(0.1 + 0.2, ColumnKind("decimal", 12, 2)) == Decimal("0.30")
    assert convert_value(0.1 + 0.2, ColumnKind("decimal")) == Decimal("0.30000000000000004")
    assert convert_value(Decimal("0.1"), ColumnKind("double")) == 0.1

"""Seeded properties: in every database and file, a value arrives exactly or its row is rejected.

Values are written and read with each database's own driver, never with the code under test.
Set QUORATE_TABLE_SEEDS to try more seeds.
"""

import csv
import json
import os
import sqlite3
import struct
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import pytest
from tables_rig import Postgres, duck

from quorate.tables import copy

duckdb = pytest.importorskip("duckdb")

SEEDS = range(int(os.environ.get("QUORATE_TABLE_SEEDS", "1")))
ROWS = 30
# Visits every ordered pair of the five formats once.
TOUR = "pg pg sqlite sqlite duckdb duckdb csv csv parquet parquet pg duckdb parquet sqlite csv pg"
TOUR += " csv sqlite parquet duckdb pg parquet csv duckdb sqlite pg"
PIECES = [
    "a", "Zoë", "🙂", " ", ",", ";", '"', "'", "\n", "\r\n", "\t", "\\", "\\N", "NULL", "%s",
    "007", "1.10", "12E3", "{", "2026-01-01",
]  # fmt: skip


def text(rng: Random) -> str:
    return "".join(rng.choices(PIECES, k=rng.randrange(4)))


def decimal(rng: Random, before: int, after: int) -> Decimal:
    places = rng.randint(0, after)
    digits = rng.randrange(10 ** rng.randint(0, before + places))
    return Decimal(f"{rng.choice('+-')}{digits}E-{places}") if digits else Decimal(0)


def double(rng: Random) -> float:
    return rng.choice([rng.random(), rng.uniform(-1, 1) * 10.0 ** rng.randint(-300, 300), 0.1, 4.0])


def timestamp(rng: Random) -> datetime:
    micros = rng.choice([0, 700_000, 123_000, rng.randrange(10**6)])
    return datetime(1, 1, 2) + timedelta(rng.randrange(3_650_000), rng.randrange(86_400), micros)


class Field(NamedTuple):
    """`parse` reads the text that any of the databases gives for a value."""

    type: str
    make: Callable[[Random], Any]
    parse: Callable[[str], Any]


FIELDS = {
    "whole": Field("bigint", lambda rng: rng.choice([-(2**63), 2**53 + 1, 2**63 - 1, 0]), int),
    "price": Field("numeric(15, 4)", lambda rng: decimal(rng, 11, 4), Decimal),
    "wide": Field("numeric(38, 10)", lambda rng: decimal(rng, 28, 10), Decimal),
    "huge": Field("numeric(78, 0)", lambda rng: decimal(rng, 78, 0), Decimal),
    "rate": Field("numeric", lambda rng: decimal(rng, 6, 24), Decimal),
    "measure": Field("double precision", double, float),
    "note": Field("text", text, str),
    "paid": Field("boolean", lambda rng: rng.random() < 0.5, lambda it: it in ("true", "1")),
    "day": Field("date", lambda rng: timestamp(rng).date(), date.fromisoformat),
    "hour": Field("time", lambda rng: timestamp(rng).time(), time.fromisoformat),
    "naive": Field("timestamp", timestamp, datetime.fromisoformat),
    "zoned": Field(
        "timestamptz", lambda rng: timestamp(rng).replace(tzinfo=UTC), datetime.fromisoformat
    ),
    "uid": Field("uuid", lambda rng: UUID(int=rng.getrandbits(128)), UUID),
}


class Places:
    """Addresses and contents of tables in each format."""

    def __init__(self, pg: Postgres, folder: Path) -> None:
        self.pg, self.folder = pg, folder
        pg.run("SET TimeZone = 'UTC'")

    def address(self, kind: str, name: str) -> str:
        if kind in ("csv", "parquet"):
            return str(self.folder / f"{name}.{kind}")
        return self.pg.table(name) if kind == "pg" else f"{kind}:///{self.folder}/a.{kind}#{name}"

    def run(self, kind: str, statement: str) -> list[Any]:
        if kind == "pg":
            return self.pg.run(statement)
        if kind != "sqlite":
            return duck(self.folder / "a.duckdb", f"SET TimeZone = 'UTC'; {statement}")
        with closing(sqlite3.connect(self.folder / "a.sqlite", isolation_level=None)) as connection:
            return connection.execute(statement).fetchall()

    def texts(self, kind: str, name: str, columns: list[str]) -> dict[int, list[str | None]]:
        relation = {
            "csv": f"read_csv('{self.address(kind, name)}', all_varchar = true, header = true, "
            "delim = ',', quote = '\"', escape = '\"', allow_quoted_nulls = false)",
            "parquet": f"'{self.address(kind, name)}'",
        }.get(kind, name)
        cast = "" if kind == "sqlite" else "::text"  # SQLite would print only 15 digits.
        rows = self.run(kind, f"SELECT id, {', '.join(c + cast for c in columns)} FROM {relation}")
        found = {int(row[0]): [None if it is None else str(it) for it in row[1:]] for row in rows}
        assert len(found) == len(rows)
        return found


@pytest.mark.real
@pytest.mark.parametrize("seed", SEEDS)
def test_values_survive_every_pair_of_formats(seed: int, pg: Postgres, tmp_path: Path) -> None:
    rng, places, tour = Random(seed), Places(pg, tmp_path), TOUR.split()
    assert len(set(pairwise(tour))) == 25
    rows = {
        number: [None if rng.random() < 0.15 else field.make(rng) for field in FIELDS.values()]
        for number in range(ROWS)
    }
    declared = ", ".join(f"{name} {field.type}" for name, field in FIELDS.items())
    pg.run(f"CREATE TABLE t0 (id bigint, {declared})")
    with pg.connection.cursor().copy("COPY t0 FROM STDIN") as copying:
        for number, row in rows.items():
            copying.write_row([number, *row])
    for step, (source, target) in enumerate(pairwise(tour), 1):
        options: Any = rng.choice([{"replace": True}, {"by": "id"}, {"by": "id", "key": "id"}])
        if target in ("csv", "parquet"):
            options = {}
        if target == "pg":  # The original types again, so that the next step starts from them.
            pg.run(f"CREATE TABLE t{step} (LIKE t0)")
        done = copy(
            places.address(source, f"t{step - 1}"), places.address(target, f"t{step}"), **options
        )
        assert (done.written, done.rejected) == (ROWS, 0), (source, target)
        for number, found in places.texts(target, f"t{step}", [*FIELDS]).items():
            parsed = [
                None if value is None else field.parse(value)
                for field, value in zip(FIELDS.values(), found, strict=True)
            ]
            assert parsed == rows[number], (source, target, options)


def as_single(value: Decimal) -> Decimal:
    return Decimal(struct.unpack("f", struct.pack("f", value))[0])


NARROW = {
    "pg": ["smallint", "numeric(6, 2)", "numeric(5, -1)", "real", "float8", "timestamp(0)"],
    "duckdb": ["UTINYINT", "DECIMAL(6, 2)", "DECIMAL(38, 9)", "FLOAT", "DOUBLE", "TIMESTAMP_MS"],
    "sqlite": ["INTEGER", "DECIMAL(6, 2)", "NUMERIC", "DECIMAL(30, 5)", "REAL", "DATE"],
}


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("target", NARROW)
def test_a_narrow_column_rejects_what_it_would_change(
    target: str, seed: int, pg: Postgres, tmp_path: Path
) -> None:
    rng, places = Random(seed), Places(pg, tmp_path)
    sizes = [(2, 0), (4, 2), (9, 2), (2, 12), (20, 0), (20, 12)]
    numbers = [Decimal(10), Decimal("16777217.25"), Decimal("0.1000000000000000000001")]
    numbers += [decimal(rng, *rng.choice(sizes)) for _ in range(ROWS - 3)]
    times = [datetime(2026, 1, 1), datetime(2026, 1, 1, 23, 59, 59, 700_001)]
    times += [timestamp(rng) for _ in range(ROWS - 2)]
    for name, declared, values in (("numbers", "numeric", numbers), ("times", "timestamp", times)):
        listed = ", ".join(f"({number}, '{value}')" for number, value in enumerate(values))
        pg.run(f"CREATE TABLE {name} (id int, v {declared}); INSERT INTO {name} VALUES {listed}")
    for at, declared in enumerate(NARROW[target]):
        is_time = declared.lower().startswith(("time", "date"))
        values, parse = (times, datetime.fromisoformat) if is_time else (numbers, Decimal)
        places.run(target, f"CREATE TABLE n{at} (id INTEGER, v {declared})")
        source = pg.table("times" if is_time else "numbers")
        done = copy(source, places.address(target, f"n{at}"), by="id", batch=rng.randint(8, 40))
        arrived = places.texts(target, f"n{at}", ["v"])
        asked = f"SELECT row_json FROM quorate_rejected WHERE target = 'n{at}'"
        rejected = [json.loads(row)["id"] for (row,) in places.run(target, asked)]
        assert sorted([*arrived, *rejected]) == [*range(ROWS)]
        assert 0 < done.rejected == len(rejected) < ROWS, declared
        for number, (found,) in arrived.items():
            value = parse(found or "")
            is_single = declared in ("real", "FLOAT")  # It prints fewer digits than it holds.
            assert values[number] in (value, as_single(value) if is_single else value), declared


@pytest.mark.real
@pytest.mark.parametrize("seed", SEEDS)
def test_binary_values_survive_every_format_that_has_them(
    seed: int, pg: Postgres, tmp_path: Path
) -> None:
    rng, places = Random(seed), Places(pg, tmp_path)
    values = [rng.randbytes(rng.randrange(9)) for _ in range(ROWS)]
    listed = ", ".join(f"({at}, '\\x{value.hex()}')" for at, value in enumerate(values))
    pg.run(f"CREATE TABLE t0 (id int, v bytea); INSERT INTO t0 VALUES {listed}")
    for step, (source, target) in enumerate(pairwise(["pg", "sqlite", "parquet", "duckdb", "pg"])):
        addresses = places.address(source, f"t{step}"), places.address(target, f"t{step + 1}")
        copy(*addresses, replace=target != "parquet")
    assert [value for (value,) in pg.run("SELECT v FROM t4 ORDER BY id")] == values


@pytest.mark.parametrize("seed", SEEDS)
def test_text_survives_any_dialect_of_csv(seed: int, tmp_path: Path) -> None:
    rng = Random(seed)
    for number in range(6):
        rows = [(at, f"<{text(rng)}", f"<{text(rng)}") for at in range(ROWS)]
        path, delimiter = tmp_path / f"{number}.csv", rng.choice(",;\t|")
        endings = rng.choice([["\n"], ["\r\n"], ["\n", "\r\n"]])
        with path.open("w", encoding=rng.choice(["utf-8", "utf-8-sig", "utf-16"]), newline="") as f:
            for row in [("id", "a", "b"), *rows]:
                csv.writer(f, delimiter=delimiter, lineterminator=rng.choice(endings)).writerow(row)
        copy(str(path), f"duckdb:///{tmp_path}/a.duckdb#t{number}", replace=True)
        assert duck(tmp_path / "a.duckdb", f"FROM t{number} ORDER BY id") == rows

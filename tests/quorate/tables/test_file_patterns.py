"""A pattern loads all its matches in the order of their names, from a disk and from a store."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from tables_rig import Shop

from quorate.tables import LoadRefused, copy

duckdb = pytest.importorskip("duckdb")


@pytest.fixture(params=["", "file://"], ids=["disk", "fsspec"])
def lake(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return f"{request.param}{tmp_path}"


def load(shop: Shop, source: str) -> Any:
    copy(source, shop.target, replace=True)
    return shop.copy.execute("SELECT * FROM orders ORDER BY rowid").fetchall()


@pytest.mark.parametrize("pattern", ["*", "?", "[abc]", "**/*"])
@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_all_matches_are_loaded_in_order(
    shop: Shop, tmp_path: Path, lake: str, pattern: str, suffix: str
) -> None:
    for name, first in (("c", 200), ("a", 0), ("b", 100)):
        rows = f"SELECT range AS id FROM range({first}, {first + 100})"
        duckdb.sql(f"COPY ({rows}) TO '{tmp_path}/{name}.{suffix}'")
    (tmp_path / f"d.{suffix}").mkdir()
    assert load(shop, f"{lake}/{pattern}.{suffix}") == [(number,) for number in range(300)]


def test_partition_folders_become_columns_of_parquet(shop: Shop, tmp_path: Path, lake: str) -> None:
    for region in ("eu", "us"):
        (tmp_path / f"region={region}").mkdir()
        duckdb.sql(f"COPY (SELECT 1 AS id) TO '{tmp_path}/region={region}/part.parquet'")
    assert load(shop, f"{lake}/*/part.parquet") == [(1, "eu"), (1, "us")]


def test_each_csv_file_has_its_own_layout_and_all_share_the_types(
    shop: Shop, tmp_path: Path, lake: str
) -> None:
    (tmp_path / "a.csv").write_bytes(b"id,zip\n1,10115\n")
    (tmp_path / "b.csv").write_bytes(b"id,zip\r\n2,20095\r\n")
    (tmp_path / "c.csv").write_bytes("zip;id\r\n01067;3\r\n".encode("utf-16"))
    assert load(shop, f"{lake}/*.csv") == [(1, "10115"), (2, "20095"), (3, "01067")]


@pytest.mark.parametrize(
    ("second", "message"),
    [
        ("id;total\n2;5\n", r"a\.csv and .*b\.csv .* the column 'amount'"),
        ("id;amount\n2;5;6\n", r"b\.csv cannot be loaded: line 2: 3 columns"),
        ("id;amount\n2;5,5\n", r"b\.csv cannot be loaded: line 2: 5,5"),
    ],
)
def test_a_refusal_names_its_file(
    shop: Shop, tmp_path: Path, lake: str, second: str, message: str
) -> None:
    (tmp_path / "a.csv").write_text("id;amount\n1;5\n")
    (tmp_path / "b.csv").write_text(second)
    with pytest.raises(LoadRefused, match=message):
        load(shop, f"{lake}/*.csv")


def test_a_name_with_brackets_is_no_pattern_if_its_file_exists(
    shop: Shop, tmp_path: Path, lake: str
) -> None:
    (tmp_path / "a[1].csv").write_text("id\n1\n")
    (tmp_path / "a1.csv").write_text("id\n2\n")
    assert load(shop, f"{lake}/a[1].csv") == [(1,)]


def test_a_pattern_without_a_match_is_refused(shop: Shop, lake: str) -> None:
    with pytest.raises(LoadRefused, match="No file matches"):
        load(shop, f"{lake}/*.parquet")

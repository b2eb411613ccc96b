"""A broken or ambiguous CSV file is refused with its line, and no value is guessed wrongly."""

import gzip
from pathlib import Path
from typing import Any

import pytest
from tables_rig import Shop

from quorate.tables import CSV, LoadRefused, copy

pytest.importorskip("duckdb")


def load(shop: Shop, folder: Path, content: str | bytes, types: Any = None, **options: Any) -> Any:
    path = folder / "a.csv"
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    copy(CSV(str(path), **options), shop.target, replace=True, types=types)
    return shop.copy.execute("SELECT * FROM orders").fetchall()


@pytest.mark.in_ci
@pytest.mark.parametrize(
    ("content", "message"),
    [
        ('id,note\n1,ok\n2,"Big Jim\n3,ok\n4,ok', "line 3: a quote is never closed"),
        ('id,note\n1,"Big Jim\n3,ok\n', "line 2: a quote is never closed"),
        ('id,"note\n1,a\n', "line 1: a quote is never closed"),
        ('id,note\n1,"a\nb"\n2,"Jim\n3,"ok"\n', "line 4: a quote is never closed before .* 5"),
        ('id,note\n1,"Big" Jim\n', "line 2: text follows a closing quote"),
        ("id,a,b\n1,x,y\n2,x\n3,x,y", "line 3: 2 columns, where there are 3 names"),
        ("\nid;a\r\n\r\n1;x;y\r\n", "line 4: 3 columns, where there are 2 names"),
        ("id;count\n1;980\n2;1.250\n", "line 3: the point in 1.250 .* decimal="),
        ("id\tn\tprice\n1\t1.250\t3,50\n", "line 2: the point in 1.250"),
        ("1,Ann,19.99\n2,Bob,5\n", "line 1: '1' looks like a value.* names="),
        ("Ann,2026-01-01\nBob,2026-01-02\n", "line 1: '2026-01-01' looks like a value"),
        ("Sales\nid,name\n1,Ann\n", "line 2: .* skip=1"),
        ("Sales,\nid,name\n1,Ann\n", "line 1: .* skip=1"),
        ("id,ID\n1,2\n", "line 1: two columns"),
        ("id,name\n1,a\n2,Zoë\n".encode("cp1252"), "line 3: the text is not UTF-8"),
        ("東,id\n1,a\n".encode("utf-16-le"), "line 1: .*encoding="),
        ("id;amount\n1;1250,50\n2;19,99\n3;7,25\n", 'line 2: 1250,50 .* decimal=","'),
        ('id,amount\n1,7\n2,\n3,"1.250,5"\n', 'line 4: 1.250,5 .* decimal=","'),
        ("\n \n", "is empty"),
    ],
)
def test_a_fault_is_named_with_its_line(
    content: Any, message: str, shop: Shop, tmp_path: Path
) -> None:
    with pytest.raises(LoadRefused, match=message):
        load(shop, tmp_path, content)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        (["1.10", "1.1"], None),
        (["12E3", "7"], None),
        (["9.000000000000001", "1"], None),
        (["9007199254740993", "1.5"], None),
        (["1e+999", "1"], None),
        (["19.90", "5.00", "4"], [19.9, 5, 4]),
        (["0.30000000000000004", "4.0", "1.5e-07"], [0.1 + 0.2, 4, 1.5e-7]),
    ],
)
def test_numbers_that_would_change_stay_text(
    values: list[str], expected: Any, shop: Shop, tmp_path: Path
) -> None:
    found = load(shop, tmp_path, "\n".join(["v", *values]))
    assert [value for (value,) in found] == (expected or values)


@pytest.mark.in_ci
@pytest.mark.parametrize(
    ("content", "options", "expected"),
    [
        ("id;n\n1;1.250\n", {"decimal": ","}, [(1, 1250)]),
        ("id;n\n1;1.250\n", {"decimal": "."}, [(1, 1.25)]),
        ("id;n\n1;1.250\n2;0.5\n", {"types": {"n": "DOUBLE"}}, [(1, 1.25), (2, 0.5)]),
        ("id;n\n1;1.250\n2;n/a\n", {"decimal": ",", "types": {"n": "DOUBLE"}}, [(1, 1250)]),
        ("id;v\n1;1.100\n", {"types": {"v": "TEXT"}}, [(1, "1.100")]),
        ("country,2024,2025\nDE,7,8\n", {}, [("DE", 7, 8)]),
        ('id,a\r\n1,""\n2,\r\n', {}, [(1, ""), (2, None)]),
        ('name\n"Doe, J."\n', {}, [("Doe, J.",)]),
        ("id,a\n", {}, []),
        ('id,"net\nprice"\r\n1,2\r\n', {}, [(1, 2)]),
        ('Disks of 5"\nid,a\r\n1,2\r\n', {"skip": 1}, [(1, 2)]),
        ("1,2\n", {"names": ["id", "a"]}, [(1, 2)]),
        ("", {"names": ["id", "a"]}, []),
    ],
)
def test_unambiguous_files_are_loaded(
    content: str, options: Any, expected: Any, shop: Shop, tmp_path: Path
) -> None:
    assert load(shop, tmp_path, content, **options) == expected


def test_the_end_of_a_large_file_counts_too(shop: Shop, tmp_path: Path) -> None:
    start = "id,a,\n" + f"1,{'x' * 300},\n" * 1500
    assert load(shop, tmp_path, start + "2,y,late\n")[-1] == (2, "y", "late")
    with pytest.raises(LoadRefused, match="line 1502: a quote is never closed"):
        load(shop, tmp_path, start + '2,"y,\n3,z,\n')
    (tmp_path / "cut.csv.gz").write_bytes(gzip.compress(start.encode())[:-20])
    with pytest.raises(LoadRefused, match="cannot be read"):
        copy(str(tmp_path / "cut.csv.gz"), shop.target, replace=True)


def test_decimal_commas_load_as_the_option_says(shop: Shop, tmp_path: Path) -> None:
    content = "id;amount\n1;1250,50\n2;7\n"
    assert load(shop, tmp_path, content, decimal=",") == [(1, 1250.5), (2, 7)]
    shop.copy.execute("DROP TABLE orders")
    assert load(shop, tmp_path, content, decimal=".") == [(1, "1250,50"), (2, "7")]


def test_a_decimal_comma_is_found_after_many_whole_numbers(shop: Shop, tmp_path: Path) -> None:
    with pytest.raises(LoadRefused, match="line 70002: 7,25"):
        load(shop, tmp_path, "id|amount\n" + "1|5\n" * 70_000 + "2|7,25\n")


@pytest.mark.parametrize("space", [" ", "\u00a0", "\u202f"])
def test_spaces_may_group_thousands(space: str, shop: Shop, tmp_path: Path) -> None:
    content = f"phone;amount\n555 123 456;1{space}250,50\n"
    with pytest.raises(LoadRefused, match='decimal=","'):
        load(shop, tmp_path, content)
    assert load(shop, tmp_path, content, decimal=",") == [("555 123 456", 1250.5)]


def test_text_with_commas_stays_text(shop: Shop, tmp_path: Path) -> None:
    assert load(shop, tmp_path, "id;rooms\n1;2,3\n2;2,3,4\n") == [(1, "2,3"), (2, "2,3,4")]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_unicode_needs_no_option(encoding: str, shop: Shop, tmp_path: Path) -> None:
    assert load(shop, tmp_path, "id,name\r\n1,Zoë\r\n".encode(encoding)) == [(1, "Zoë")]

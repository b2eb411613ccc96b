"""The example of the manual runs, and so does `examples/warehouse.py` on a real node."""

import importlib
import runpy
from pathlib import Path

import pytest

from quorate.testing import local_node

duckdb = pytest.importorskip("duckdb")


def test_the_example_of_the_manual(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (Path(__file__).parents[3] / "docs/use/tables.md").read_text(encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    Path("example.py").write_text(page.split("```python\n")[1].partition("```")[0])
    runpy.run_path("example.py")
    amounts = duckdb.sql("SELECT amount::VARCHAR FROM 'orders.parquet' ORDER BY id").fetchall()
    assert amounts == [("19.99",), ("7.50",), ("5.00",)]


async def test_only_what_has_changed_is_loaded_each_night(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "examples")
    monkeypatch.chdir(tmp_path)
    warehouse = importlib.import_module("warehouse")
    async with local_node() as url:
        warehouse.app.use_nodes(url)
        await warehouse.main()
    told = capsys.readouterr().out
    assert "night 1: Loaded(read=3, written=2, rejected=0" in told
    assert "night 2: Loaded(read=5, written=3, rejected=1" in told
    revenue = duckdb.sql("SELECT country, revenue::VARCHAR FROM 'revenue.parquet'").fetchall()
    assert revenue == [("DE", "49.90"), ("DE", "20.00")]

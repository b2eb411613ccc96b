"""Tests that the examples run and print the expected results."""

import runpy
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from quorate import Worker
from quorate.testing import local_node, survives_interruptions

EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.mark.parametrize(
    ("name", "prints"),
    [
        ("order", ["r-shelf-3 is paid back\nshelf-3 is free again", "order 3: failed, step ship"]),
        ("pipeline", ["loaded {'c0': 921, 'c1': 1214, 'c2': 1521}", "3 customers"]),
        ("thumbnails", ["198 of 200; first error"]),
        ("crawl", ["30 pages of 3 sites, one at a time from each"]),
    ],
)
async def test_an_example_runs(
    name: str, prints: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    async with local_node() as url:
        example = runpy.run_path(str(EXAMPLES / f"{name}.py"))
        example["app"].use_nodes(url)
        if name == "thumbnails":
            example["find"].task.function.__globals__["PICTURES"] = 200
        await example["main"]()
    told = capsys.readouterr().out
    for text in prints:
        assert text in told


async def test_the_daily_pipeline_is_backfilled_and_rerun(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SALES_FOLDER", str(tmp_path))
    async with local_node() as url:
        example = runpy.run_path(str(EXAMPLES / "daily_sales.py"))
        example["app"].use_nodes(url)
        await example["main"]()
    lines = capsys.readouterr().out.splitlines()
    days = [f"2025-03-0{day + 1}: 1{day}.50 euros" for day in range(3)]
    assert sorted(lines[:3]) == days
    assert lines[4:] == [days[0], "2025-03-02: 110.50 euros", days[2]]
    with closing(sqlite3.connect(tmp_path / "warehouse.db")) as database:
        assert database.execute("SELECT count(*), sum(cents) FROM sales").fetchone() == (6, 13_350)


async def test_an_agent_pays_its_model_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from examples.agent import Approval, app, support

    monkeypatch.setattr("examples.agent.FOLDER", tmp_path)
    said = {"Pay 240 euros back for order 7?": Approval(True)}
    assert "240 euros are" in await survives_interruptions(support, {"order": 7}, answers=said)
    bill = tmp_path / "agent-bill.txt"
    assert len(bill.read_text().splitlines()) == 3
    async with local_node() as url:
        app.use_nodes(url)
        async with Worker(app):
            handle = await support.submit({"order": 8})
            assert "30 euros are" in await handle.result("1min")
        await app.close()
    assert len(bill.read_text().splitlines()) == 6


async def test_an_agent_of_a_framework_pays_its_model_once() -> None:
    pytest.importorskip("pydantic_ai")
    from pydantic_ai.models.test import TestModel

    from examples.pydantic_agent import agent, durability, support

    asked: list[int] = []

    class Billed(TestModel):
        async def request(self, messages, *more):  # type: ignore[no-untyped-def]
            asked.append(len(messages))
            return await super().request(messages, *more)

    durability.register_model("billed", Billed())
    with agent.override(model="billed"):
        said = {'May the agent pay_back {"order":0}?': True}
        told = await survives_interruptions(support, "Where is my money?", answers=said)
    assert "240 euros are on their way" in told
    assert asked == [1, 3]

"""The cost of an item does not grow with the size of its fan-out, however large the results are."""

from collections import Counter
from typing import Any

import pytest

from cluster.machine.stored.workflows.tables import item_results
from cluster.services.base import pagination
from cluster.services.jobs import items_of_map_steps
from quorate import Results, Scheduler
from quorate.testing import eager
from quorate.testing.eager_cluster import FakeCluster
from quorate.testing.memory_node import MemoryNode
from tests.python_calls import counted_calls

WIDTH = 1_000
ITEMS = 60


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Makes results large in relation to pages, and counts the results that the node reads."""
    monkeypatch.setattr(item_results, "PAGE_BYTES", 2 * WIDTH)
    monkeypatch.setattr(items_of_map_steps, "PAGE_BYTES", 6 * WIDTH)
    monkeypatch.setattr(pagination, "PAGE_BYTES_MAX", 10 * WIDTH)
    counts: Counter[str] = Counter()
    read_block = items_of_map_steps.read_block
    read_history = items_of_map_steps.read_history

    def counted_block(pages: Any) -> Any:
        results = read_block(pages)
        counts["kept"] += len(results)
        return results

    async def counted_history(node: Any, read: Any) -> Any:
        found = await read_history(node, read)
        counts["history"] += len(found.rows)
        return found

    monkeypatch.setattr(items_of_map_steps, "read_block", counted_block)
    monkeypatch.setattr(items_of_map_steps, "read_history", counted_history)
    return counts


def fan_out(widths: list[int]) -> tuple[Scheduler, Any]:
    """Returns a workflow whose items end in another order than that of their list."""
    app = Scheduler(name="shop")
    flow = app.workflow("etl")
    failed = set()

    @flow.task(each=range(len(widths)))
    async def rendered(number: int) -> str:
        if number % 7 == 0 and number not in failed:
            failed.add(number)
            raise ValueError("once")
        return str(number).ljust(widths[number])

    return app, flow


def texts(widths: list[int]) -> list[str]:
    return [str(number).ljust(width) for number, width in enumerate(widths)]


WIDTHS = pytest.mark.parametrize(
    "widths",
    [[WIDTH] * ITEMS, [1] * 20 + [WIDTH] * 38 + [20 * WIDTH, 1]],
    ids=["equal", "unequal"],
)


@WIDTHS
async def test_a_stream_reads_each_result_about_once(reads: Counter[str], widths: Any) -> None:
    app, flow = fan_out(widths)

    @flow.task()
    async def joined(rendered: Results[str]) -> bool:
        return [text async for text in rendered] == texts(widths)

    with eager(app):
        assert await (await flow.submit()).result()
    assert ITEMS <= reads["kept"] <= 2 * ITEMS


@WIDTHS
async def test_a_final_list_reads_each_job_about_once(reads: Counter[str], widths: Any) -> None:
    app, flow = fan_out(widths)
    with eager(app):
        assert await (await flow.submit()).result() == texts(widths)
    assert ITEMS <= reads["history"] <= 2 * ITEMS


def test_the_count_of_results_reads_no_page() -> None:
    totals = set()
    for count in 1, 1_000:
        table = item_results.ItemResults()
        for index in range(count):
            table.add(1, "rendered", index, index, b"1")
        table.check()
        with counted_calls() as calls:
            assert table.count(1, "rendered") == count
        totals.add(calls.total())
    assert len(totals) == 1


def test_the_test_kit_does_not_search_all_items_for_each_item() -> None:
    app = Scheduler(name="shop")
    flow = app.workflow("etl")

    @flow.task(each=range(ITEMS))
    def twice(number: int) -> int:
        return 2 * number

    with eager(app), counted_calls() as calls:
        flow.submit_sync().result()
    assert ITEMS <= calls[FakeCluster._candidate_ids.__code__] <= 5 * ITEMS
    assert calls[MemoryNode.call.__code__] <= 5 * ITEMS + 30

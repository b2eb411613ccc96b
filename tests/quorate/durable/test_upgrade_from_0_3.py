"""Work that a plain application has started under an earlier release keeps that release's meaning,
or stops before an effect.

Each archive in `asleep` is the folder that `shop_of_0_3.py` has left under that release. The
expected outcomes are those that the same program prints under the release itself.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from json import loads
from pathlib import Path
from typing import Any

import pytest
from shop_of_0_3 import FLOWS, LISTEN, Shop, decide

from cluster.api.nodes import cluster_status_and_leadership as status_route
from quorate import BeginAgain, Context, Scheduler, Worker
from quorate.testing import local_node, replay_jobs
from quorate.wire.cluster import ClusterAnswer
from quorate.wire.compatibility import BEHAVE_AS

pytestmark = [pytest.mark.counts_work, pytest.mark.slow]

Patch = pytest.MonkeyPatch
Log = pytest.LogCaptureFixture

UNDER_0_3 = {
    "review": ["apologise", "completed"],
    "review_plain": ["apologise", "completed"],
    "review_call": ["apologise", "completed"],
    "refund": ["refund", "failed"],
    "unlock": ["cancelled"],
    "price": ["'1.50'", "completed"],
    "load_flow": ["page", "undo", "failed"],
    "scale_flow": ["30", "completed"],
    "verdict_flow": ["Declined", "completed"],
}
UNDER_0_4 = {
    "review": ["ship", "completed"],
    "review_plain": ["ship", "completed"],
    "review_call": ["ship", "completed"],
    "refund": ["refund", "ship", "completed"],
    "unlock": ["unlock", "cancelled"],
    "price": ["'1.50'", "completed"],
    "load_flow": ["page", "completed"],
    "scale_flow": ["3", "completed"],
    "verdict_flow": ["failed"],
}
STOPPED = {
    "review": ["stopped"],
    "review_plain": ["stopped"],
    "review_call": ["stopped"],
    "refund": ["refund", "stopped"],
    "unlock": ["stopped"],
}


@asynccontextmanager
async def upgraded(
    release: str, folder: Path, *, raises_level: bool = True
) -> AsyncIterator[tuple[Shop, dict[str, str]]]:
    """Yields the application on today's node, with the data and the ids of that release."""
    shutil.unpack_archive(Path(__file__).with_name("asleep") / f"{release}.tar.xz", folder)
    async with local_node(folder / "data", advertise=LISTEN) as url:
        shop = Shop(url)
        if raises_level:
            await shop.app.client.upgrade()
        yield shop, loads((folder / "ids.json").read_text())
        await shop.app.close()


def functions_in(outcomes: dict[str, list[str]]) -> dict[str, list[str]]:
    return {name: outcome for name, outcome in outcomes.items() if name not in FLOWS}


async def test_the_variable_continues_all_work_as_0_3_does(
    tmp_path: Path, monkeypatch: Patch, caplog: Log
) -> None:
    monkeypatch.setenv(BEHAVE_AS, "0.3.0")
    async with upgraded("0.3.0", tmp_path) as (shop, ids):
        await shop.wake(ids)
        assert await shop.outcomes(ids) == UNDER_0_3
    assert BEHAVE_AS not in caplog.text


async def test_the_variable_gives_new_work_the_meaning_of_0_3(monkeypatch: Patch) -> None:
    monkeypatch.setenv(BEHAVE_AS, "0.3.0")
    async with local_node() as url:
        shop = Shop(url)
        assert await new_outcomes(shop) == UNDER_0_3
        await shop.app.close()


async def new_outcomes(shop: Shop) -> dict[str, list[str]]:
    ids = await shop.start()
    shop.effects.clear()
    await shop.wake(ids)
    return await shop.outcomes(ids)


async def outcomes_of_next_try(shop: Shop, ids: dict[str, str]) -> dict[str, list[str]]:
    for name in STOPPED:
        await shop.app.client.jobs.retry(ids[name])
    async with Worker(shop.app):
        await asyncio.sleep(10)
    return await shop.outcomes(ids)


@pytest.mark.parametrize("raises_level", [False, True])
@pytest.mark.parametrize(("value", "expected"), [("0.3.0", UNDER_0_3), ("0.2.0", UNDER_0_4)])
async def test_a_function_stops_until_the_variable_decides(
    value: str,
    expected: dict[str, list[str]],
    raises_level: bool,
    tmp_path: Path,
    monkeypatch: Patch,
) -> None:
    async with upgraded("0.3.0", tmp_path, raises_level=raises_level) as (shop, ids):
        jobs = shop.app.client.jobs
        await shop.wake(ids)
        first = await shop.outcomes(ids)
        assert first == UNDER_0_3 | STOPPED | {"verdict_flow": ["failed"]}
        for name in STOPPED:
            assert f"{BEHAVE_AS}=0.3.0" in (await jobs.get(ids[name])).error_message
        assert await outcomes_of_next_try(shop, ids) == first

        monkeypatch.setenv(BEHAVE_AS, value)
        restarted = Shop(shop.app.nodes[0])
        restarted.effects.update(shop.effects)
        assert functions_in(await outcomes_of_next_try(restarted, ids)) == functions_in(expected)
        await restarted.app.close()


async def test_a_function_that_begins_after_the_upgrade_never_stops(tmp_path: Path) -> None:
    async with upgraded("0.3.0", tmp_path) as (shop, ids):
        for name in ids.keys() - FLOWS:
            await shop.app.client.jobs.cancel(ids[name], clean_up=False)
        for name in FLOWS:
            await shop.app.client.workflows.cancel(ids[name])
        async with Worker(shop.app):
            await asyncio.sleep(10)
        assert await new_outcomes(shop) == UNDER_0_4


@pytest.mark.parametrize("release", ["0.2.0", "0.4.0"])
async def test_the_work_of_other_releases_continues_without_the_variable(
    release: str, tmp_path: Path, caplog: Log
) -> None:
    async with upgraded(release, tmp_path) as (shop, ids):
        await shop.wake(ids)
        assert await shop.outcomes(ids) == {name: UNDER_0_4[name] for name in ids}
    assert BEHAVE_AS not in caplog.text


async def error_after_upgrade(application: Callable[..., Scheduler], task: str) -> str:
    """Puts a function to sleep with the old code, and wakes it with the new code. The old
    application is strict, so that it saves no meaning, like one of release 0.3.0."""
    async with local_node(feature_level_max=13) as url:
        old = application(url, is_old=True)
        new = application(url, is_old=False)
        job = await old.submit(task)
        async with Worker(old):
            await asyncio.sleep(1)
        await old.client.events.send("go")
        async with Worker(new):
            await asyncio.sleep(5)
        view = await job.job()
        await asyncio.gather(old.close(), new.close())
    return view.error_message or ""


async def test_a_function_stops_at_a_removed_patch() -> None:
    effects = list[str]()

    def application(url: str, *, is_old: bool) -> Scheduler:
        app = Scheduler(url, strict=is_old)

        @app.task(name="order")
        async def order(ctx: Context) -> None:
            if is_old and await ctx.patched("free"):
                await ctx.event("go", timeout="1d")
            else:
                await ctx.run("charge", effects.append, "charge")

        return app

    assert BEHAVE_AS in await error_after_upgrade(application, "order")
    assert effects == []


async def test_a_function_stops_in_a_later_round() -> None:
    def application(url: str, *, is_old: bool) -> Scheduler:
        app = Scheduler(url, strict=is_old)

        @app.task(name="poll")
        async def poll(ctx: Context, is_due: bool = False) -> None:
            if is_due:
                await ctx.run("decide", decide)
                return
            await ctx.event("go", timeout="1d")
            raise BeginAgain({"is_due": True})

        return app

    assert BEHAVE_AS in await error_after_upgrade(application, "poll")


async def test_the_check_of_replays_finds_a_function_that_would_stop(tmp_path: Path) -> None:
    async with upgraded("0.3.0", tmp_path) as (shop, _):
        replays = await replay_jobs(shop.app)
    assert [each.name for each in replays if each.verdict == "stops"] == ["review"]


async def warnings_at_start(app: Scheduler, caplog: Log) -> list[str]:
    caplog.clear()
    async with Worker(app, queues=["idle"]):
        await asyncio.sleep(40)
    await app.close()
    return [message for message in caplog.messages if BEHAVE_AS in message]


@pytest.mark.parametrize("raises_level", [False, True])
async def test_only_a_plain_worker_names_the_variable_at_its_start(
    raises_level: bool, tmp_path: Path, monkeypatch: Patch, caplog: Log
) -> None:
    async with upgraded("0.3.0", tmp_path, raises_level=raises_level) as (shop, _):
        nodes = shop.app.nodes
        (warning,) = await warnings_at_start(Scheduler(nodes), caplog)
        assert warning.startswith("This cluster has run at feature level 13")
        assert await warnings_at_start(Scheduler(nodes, strict=True), caplog) == []
        assert await warnings_at_start(Scheduler(nodes, name="shop"), caplog) == []
        monkeypatch.setenv(BEHAVE_AS, "0.2.0")
        assert await warnings_at_start(Scheduler(nodes), caplog) == []


def older_answer(**fields: Any) -> ClusterAnswer:
    return ClusterAnswer(**fields | {"has_run_at_level_13": None})


async def test_no_function_stops_on_nodes_of_0_4(tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.setattr(status_route, "ClusterAnswer", older_answer)
    async with upgraded("0.4.0", tmp_path) as (shop, ids):
        await shop.wake(ids)
        assert await shop.outcomes(ids) == UNDER_0_4


@pytest.mark.parametrize(
    ("level", "beginnings"),
    [(12, []), (13, ["This cluster has run"]), (14, ["The nodes are too ol"])],
)
async def test_an_older_node_reports_only_its_level(
    level: int, beginnings: list[str], monkeypatch: Patch, caplog: Log
) -> None:
    monkeypatch.setattr(status_route, "ClusterAnswer", older_answer)
    async with local_node(feature_level_max=level) as url:
        warnings = await warnings_at_start(Scheduler(url), caplog)
    assert [warning[:20] for warning in warnings] == beginnings

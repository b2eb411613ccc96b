"""`replay_jobs` and `quorate jobs check-replay` predict what sleeping jobs do with new code."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorate import Client, Context, Scheduler, SyncContext, Worker
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.cli.command_line import run
from quorate.testing import local_node, replay_jobs

effects: list[str] = []


def charge() -> str:
    effects.append("charge")
    return "receipt"


def charge_cents() -> int:
    return len(charge())


def release(change: str = "") -> Scheduler:
    app = Scheduler(name="shop")

    @app.task()
    async def ledger() -> None:
        effects.append("ledger")

    @app.task(name="other" if change == "task renamed" else "order")
    async def order(item: dict[str, int], ctx: Context) -> None:
        assert item == {"item": 7}
        if change == "submits":
            await ledger.submit()
        if change == "hangs":
            await asyncio.Event().wait()
        if change == "declares a new name":
            ctx.renamed("charge", "pay")
        try:
            function: Any = charge_cents if change == "other type" else charge
            await ctx.run("pay" if "new name" in change else "charge", function)
            if change != "step removed":
                await ctx.call("ledger", ledger)
            if change != "rollback" and await ctx.patched("check"):
                await ctx.run("check", charge)
            if change == "raises":
                raise KeyError("currency")
            if change != "wait removed":
                signals = [asyncio.Event().wait()] if change == "awaits a signal" else []
                await asyncio.gather(
                    ctx.sleep("nap", "1d"), ctx.event("paid", timeout="9d"), *signals
                )
        except BaseException:
            await ctx.run("refund", effects.append, "refund")
            raise

    @app.task()
    def plain(ctx: SyncContext) -> None:
        try:
            ctx.run("pay" if change == "new name" else "charge", charge)
            ctx.sleep("nap", "1d")
        finally:
            ctx.run("refund", effects.append, "refund")

    return app


same, broken = release(), release("raises")
VERDICTS = {
    "": ("resumes", ""),
    "awaits a signal": ("resumes", ""),
    "submits": ("resumes", ""),
    "step removed": ("stops", "went on to 'ledger'"),
    "declares a new name": ("resumes", ""),
    "new name": ("stops", "start 'pay', but an earlier attempt went on to 'charge'"),
    "wait removed": ("stops", "would return"),
    "raises": ("stops", "KeyError"),
    "other type": ("stops", "charge"),
    "rollback": ("stops", "patched / check"),
    "task renamed": ("unknown", "no task"),
}


@pytest.fixture
async def keys(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[dict[str, str]]:
    """Starts a node on which two functions of the encrypted tenant `red` sleep."""
    monkeypatch.setattr(Store, "suspend_timeouts", SuspendTimeouts(0.01, 0.01, 0.0))
    async with local_node(encryption_key=f"red={'ab' * 32}") as url:
        monkeypatch.setenv("QUORATE_NODES", url)
        async with Client(url) as anybody:
            keys = {"root": (await anybody.access.init()).key}
        async with Client(url, key=keys["root"]) as root:
            await root.access.encrypt("red")
            for tenant in ("red", "blue"):
                keys[tenant] = (await root.access.create(tenant, "admin", tenant=tenant)).key
        monkeypatch.setenv("QUORATE_KEY", keys["red"])
        app = release()
        async with Worker(app):
            for job in (await app.tasks["order"].submit({"item": 7}), await app.submit("plain")):
                while not (
                    "nap" in [step.name for step in await app.client.jobs.steps(job.id)]
                    and (await job.job()).reason == "waiting"
                ):  # fmt: skip
                    await app.client.jobs.get(job.id, wait=0.05)
        effects.clear()
        before = await app.client.jobs.list()
        yield keys
        assert not effects and await app.client.jobs.list() == before
        await app.close()


async def test_each_kind_of_change_gets_its_verdict(keys: dict[str, str]) -> None:
    async with Client() as client:
        for change, (verdict, detail) in VERDICTS.items():
            order, plain = await replay_jobs(release(change), client)
            assert order.verdict == verdict and detail in order.detail, (change, order)
            assert plain.verdict == ("stops" if change == "new name" else "resumes"), plain
        (order,) = await replay_jobs(release("hangs"), client, name="order", timeout=0.05)
        assert order.verdict == "unknown"


async def test_the_command_sees_the_jobs_of_its_key(
    keys: dict[str, str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check(key: str, app: str, *words: str) -> tuple[int, str]:
        monkeypatch.setenv("QUORATE_KEY", keys[key])
        code = await asyncio.to_thread(run, ["jobs", "check-replay", f"{__name__}:{app}", *words])
        return code, capsys.readouterr().out

    code, text = await check("red", "broken", "--no-json")
    assert (
        code == 1
        and "(order) stops: The replay raises KeyError" in text
        and "1 would resume" in text
    )
    code, text = await check("root", "same", "--json")
    assert (code, [json.loads(line)["verdict"] for line in text.splitlines()]) == (
        0,
        ["resumes"] * 2,
    )
    assert await check("blue", "broken") == (0, "")

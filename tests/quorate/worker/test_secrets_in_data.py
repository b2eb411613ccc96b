"""Data that a program reads arrives unchanged, or its job fails. Masking never changes it."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorate import Context, JobFailed, Scheduler, Secret, Worker
from quorate.testing import local_node

PASSWORD = "Zx81kkq0PPa7"
SECRETS = {
    "url": f"postgresql://app:{PASSWORD}@db.internal/analytics",
    "json": json.dumps({"password": PASSWORD, "stage": "production", "account": "10203040"}),
}
DATA = ["analytics/2027/a.csv", "engine: postgresql", "production", 10203040]


@pytest.fixture
async def app() -> AsyncIterator[Scheduler]:
    async with local_node(encryption_key="ab" * 32) as url:
        app = Scheduler(url, name="shop")
        await app.client.upgrade()
        for name, value in SECRETS.items():
            await app.client.secrets.set(name, value, tasks=["*"])
        yield app
        await app.close()


async def test_data_that_resembles_a_secret_arrives_unchanged(app: Scheduler) -> None:
    @app.task(max_retries=1)
    async def resume(ctx: Context, keys: list[str], data: list[Any]) -> Any:
        if ctx.last_checkpoint is None:
            ctx.checkpoint(data)
            raise OSError("try again")
        return ctx.last_checkpoint

    @app.task()
    async def tell(ctx: Context, keys: list[str], data: list[Any]) -> None:
        await ctx.send(data)
        await ctx.publish("files", data)

    async with Worker(app):
        for keys, data in ([Secret("url"), Secret("json")], DATA), ([], [*DATA, PASSWORD]):
            assert await (await resume.submit(keys, data)).result(60) == data
            job = await tell.submit(keys, data)
            await job.result(60)
            assert [each async for each in job.stream()] == [data]
            assert await job.state("files") == data


@pytest.mark.parametrize("place", ["result", "checkpoint", "stream chunk", "state"])
async def test_data_with_the_jobs_own_secret_fails_the_job_once(app: Scheduler, place: str) -> None:
    attempts = []

    @app.task(max_retries=3)
    async def leak(ctx: Context, key: str, is_whole: bool) -> str:
        attempts.append(ctx.attempt)
        text = f"token={key if is_whole else PASSWORD}"
        if place == "checkpoint":
            ctx.checkpoint(text)
        elif place == "stream chunk":
            await ctx.send(text)
        elif place == "state":
            await ctx.publish("link", text)
        return text if place == "result" else ""

    async with Worker(app):
        for name, is_whole in ("url", True), ("url", False), ("json", False):
            job = await leak.submit(Secret(name), is_whole)
            with pytest.raises(JobFailed, match=f"{place}.* contains a secret"):
                await job.result(60)
            assert PASSWORD not in repr(await app.client.jobs.get(job.id))
    assert attempts == [1, 1, 1]


async def test_a_refused_result_is_not_saved_and_does_not_reach_the_next_job(
    app: Scheduler,
) -> None:
    calls = []

    @app.task()
    async def link(key: str) -> str:
        calls.append("link")
        return f"https://files.example/a?token={key}"

    @app.task()
    async def fetch(url: str) -> None:
        calls.append(url)

    async with Worker(app):
        run = await app.chain(link.job(Secret("url")), fetch).submit()
        view = await app.client.workflows.get(run.id, wait=2)
        (job,) = [each async for each in app.client.jobs.iterate(name="link")]
        steps = await app.client.transport.json("GET", f"/v1/jobs/{job.id}/steps")
    shown = repr((view, job, steps))
    assert "contains a secret" in shown
    assert PASSWORD not in shown
    assert calls == ["link"]


@pytest.mark.real
async def test_the_output_of_a_command_is_masked(app: Scheduler) -> None:
    shell = {"command": 'echo "$KEY" | cut -d \\" -f 4', "env": {"KEY": Secret("json")}}
    async with Worker(app, built_in=["command"]):
        output = await (await app.submit("command", shell)).result(60)
    assert output["stdout"] == "(hidden)\n"

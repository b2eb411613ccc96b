"""Tests a rolling deployment, in which workers and jobs of two releases exist side by side."""

import asyncio
import json

import pytest

from quorate import Scheduler
from quorate.cli import main
from quorate.testing import local_node
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from quorate.worker import Worker


def shop(url: str, release: str, goes_on: asyncio.Event) -> Scheduler:
    """Builds the application of the given release."""
    app = Scheduler(url, name="shop")

    @app.task(release="same")
    async def mail(number: int) -> str:
        await goes_on.wait()
        return release

    return app


async def test_jobs_run_on_the_release_of_their_submitter(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    goes_on = asyncio.Event()
    async with local_node() as url:
        old, new = (shop(url, release, goes_on) for release in ("3a1b", "4f2c"))

        async def submitted(app: Scheduler, release: str, count: int) -> list[str]:
            monkeypatch.setenv("QUORATE_RELEASE", release)
            handles = await app.submit_many([("mail", n) for n in range(count)])
            return [handle.id for handle in handles]

        async def ends(ids: list[str]) -> set[str]:
            jobs = await asyncio.gather(*(new.client.jobs.get(each, wait=30) for each in ids))
            return {str(job.output) for job in jobs}

        async with old.client, new.client:
            leaving = Worker(old, release="3a1b", slots=2)
            running = asyncio.create_task(leaving.run())
            await leaving.registered.wait()
            before = await submitted(old, "3a1b", 5)
            after = await submitted(new, "4f2c", 200)
            drain = asyncio.create_task(
                asyncio.to_thread(main, ["workers", "drain", "--release", "3a1b", "--nodes", url])
            )
            shown = {each.release: each for each in await new.client.workers.releases()}
            assert (shown["4f2c"].workers, shown["4f2c"].waiting) == (0, 200)
            assert (shown["3a1b"].workers, shown["3a1b"].waiting) == (1, 3)
            goes_on.set()
            assert await ends(before) == {"3a1b"}
            assert await drain == 0
            assert json.loads(capsys.readouterr().out) == {"count": 1}
            await running
            async with Worker(new, release="4f2c", slots=50):
                assert await ends(after) == {"4f2c"}


async def test_a_retry_may_ask_for_a_release(capsys: pytest.CaptureFixture[str]) -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task(max_retries=0)
        async def fail() -> None:
            raise ValueError("no good")

        async with app.client, Worker(app):
            job = await fail.submit()
            assert (await app.client.jobs.get(job.id, wait=30)).status == "failed"
            retry = ["jobs", "retry", job.id, "--release", "5d3e", "--nodes", url]
            assert await asyncio.to_thread(main, retry) == 0
            shown = (await app.client.jobs.get(job.id)).placement
            assert shown is not None
            assert shown["requires"] == {RELEASE_LABEL: "5d3e"}
            retry[2:3] = ["--queue", "default"]
            assert await asyncio.to_thread(main, retry) == 2
            assert "--release works only when you retry jobs by id" in capsys.readouterr().err

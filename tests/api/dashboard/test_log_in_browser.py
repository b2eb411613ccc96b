"""Tests a job's log in a real browser: terminal formatting, search, and a leader failover."""

import signal
from pathlib import Path

import pytest
from browser import IN_SHARED_BROWSER, browsing, expect
from dashboard_shop import application

from chaos.live.processes import LocalCluster
from quorate import Client, Context, Scheduler, Worker
from quorate.testing import local_node
from tests.e2e.conftest import FLAGS

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]

WRITTEN = (
    "10%\r100%\nit \x1b[1;31mfailed\x1b[0m twice\x1b[K\n\x1b[38;5;208morange\x1b[0m\r\n<b>end</b>"
)
SEEN = "100%\nit failed twice\norange\n<b>end</b>\n"


async def test_a_log_looks_as_in_a_terminal() -> None:
    async with local_node() as url, browsing(url) as at:
        app = Scheduler(name="shop", nodes=[url])

        @app.task()
        async def paint(ctx: Context) -> None:
            ctx.log(WRITTEN)

        async with Worker(app, nodes=[url], grace=0):
            job = await paint.submit()
            await job.result(60)
        await at.open(f"#jobs?job={job.id}")
        log = at.page.locator("pre.log")
        await expect(log).to_contain_text("<b>end</b>")
        assert await log.text_content() == SEEN
        assert await log.locator(".ansi1.strong").all_text_contents() == ["failed"]
        await at.page.get_by_label("Search the log").fill("IT FAILED")
        await log.get_by_text("100%").wait_for(state="detached")
        assert await log.text_content() == "it failed twice\n"
        await app.close()


async def test_the_headline_of_a_failure_has_its_cause() -> None:
    async with local_node() as url, browsing(url) as at:
        app = Scheduler(name="shop", nodes=[url])

        async def ask() -> None:
            raise RuntimeError("no summary") from ConnectionError("the API is down")

        @app.task(max_retries=0)
        async def summarize(ctx: Context) -> None:
            await ctx.run("ask", ask)

        async with Worker(app, nodes=[url], grace=0):
            job = await summarize.submit()
            await job.wait(60)
        await at.open(f"#jobs?job={job.id}")
        headline = at.page.locator("p.error")
        await expect(headline).to_contain_text("Caused by ConnectionError: the API is down")
        await expect(headline).to_contain_text("RuntimeError no summary")
        await app.close()


@pytest.mark.in_ci
@pytest.mark.counts_work
@pytest.mark.usefixtures("forked")
async def test_a_live_log_continues_after_the_leader_is_killed(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, flags=FLAGS) as cluster:
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        urls = [node.url for node in cluster.nodes]
        worker = Worker(application(follower.url), nodes=urls, name="till-1", grace=0)
        async with Client(urls) as client, worker, browsing(follower.url) as at:
            payload = {"path": "/videos/launch.mov", "codec": "av1"}
            job = await client.submit("encode_video", payload, queue="media")
            await at.open(f"#jobs?job={job.id}")
            await at.sees("encoded 4 of 600 segments")
            leader.signal(signal.SIGKILL)
            await leader.wait()
            said = await at.page.locator("pre.log").text_content()
            lines = len((said or "").splitlines())
            await at.sees(f"encoded {lines + 20} of 600 segments")
            await at.sees("encoded 1 of 600 segments")  # earlier lines are still shown
            await at.sees("running · attempt 1")

"""The test kit redirects `app.client_sync`, and warns of other clients."""

import asyncio

import pytest

from quorate import Client, Context, Scheduler, SyncClient, Worker
from quorate.errors import WorkerRefused
from quorate.testing import eager, local_node, simulated
from quorate.testing.replay_check import replay_these

app = Scheduler("http://127.0.0.1:1", name="shop")
client = app.client_sync  # A module may store it before a test begins.


@app.task()
def remind() -> list[str]:
    with client:
        client.schedules.put("daily", "remind", schedule="0 3 * * *")
    return [each.id for each in client.schedules.list()]


def test_eager_redirects_the_blocking_client() -> None:
    with eager(app, raises=True):
        assert client.submit("remind").result() == ["daily"]
        assert client.schedules.get("daily").name == "remind"


async def test_a_simulation_redirects_the_blocking_client() -> None:
    async with simulated(app):
        assert await (await remind.submit()).result() == ["daily"]


@pytest.mark.real
async def test_another_client_warns_once_and_still_works(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with local_node() as url:
        monkeypatch.setenv("QUORATE_NODES", url)
        async with Client() as default, Client(url) as explicit:
            real = Scheduler(url, name="other")
            job = await asyncio.to_thread(real.client_sync.submit, "remind")
            await real.close()
            await default.jobs.get(job.id)
            with eager(app), SyncClient() as blocking:
                await explicit.jobs.get(job.id)
                assert "app.client_sync" not in caplog.text
                assert (await asyncio.to_thread(blocking.jobs.get, job.id)).name == "remind"
                await default.jobs.get(job.id)
    assert caplog.text.count("app.client_sync") == 1


def with_calendar() -> Scheduler:
    shop = Scheduler("http://127.0.0.1:1", name="shop")

    @shop.cron("0 3 * * *", calendars=["holidays"])
    @shop.task()
    async def report() -> None: ...

    return shop


async def test_a_simulation_names_a_missing_calendar() -> None:
    with pytest.raises(WorkerRefused, match=r"(?s)holidays.*calendars="):
        async with simulated(with_calendar()):
            pass


async def test_a_simulation_takes_calendars() -> None:
    async with simulated(with_calendar(), calendars={"holidays": ["2026-01-02"]}) as world:
        await world.run("3d")
    assert [job.finished_at.day for job in world.jobs] == [1, 3]


async def test_a_replay_check_of_the_real_cluster_does_not_warn(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with local_node() as url:
        monkeypatch.setenv("QUORATE_NODES", url)
        deployed = Scheduler(name="shop")

        @deployed.task()
        async def trial(ctx: Context) -> None:
            await ctx.sleep("period", "14d")

        async with Worker(deployed), Client() as reader:
            await trial.submit()
            await asyncio.sleep(1)
            jobs = [job async for job in reader.jobs.iterate()]
            assert len(await replay_these(deployed, reader, jobs, 10)) == 1
        await deployed.close()
    assert "not to the test kit" not in caplog.text

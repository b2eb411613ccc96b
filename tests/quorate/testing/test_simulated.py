"""Tests `quorate.testing.simulated` with a shop that runs for weeks while workers and leaders are
killed."""

import asyncio
import gc
import logging
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import aiohttp
import pytest

from quorate import Context, EndedJob, JobFailed, Scheduler, SyncContext, current
from quorate.testing import Stuck, simulated

FAULTS = {"kill_worker": "1d", "kill_leader": "7d", "cut_leader": "7d"}
SPRING = datetime(2026, 3, 20, tzinfo=UTC)  # nine days before clocks change in Berlin


class Shop:
    """An application, and a bank that knows idempotency keys."""

    def __init__(self) -> None:
        self.app = app = Scheduler(name="shop")
        self.paid: dict[int, set[str]] = {}
        self.nights: list[datetime] = []
        self.unpacked: list[int] = []
        self.mailed = Counter[int]()

        async def pay(number: int) -> None:
            await asyncio.sleep(1.5)
            self.paid.setdefault(number, set()).add(current().step_key)

        @app.task(max_retries=9)
        async def order(number: int, ctx: Context) -> str:
            await ctx.run("pay", pay, number)
            answer = await ctx.event("approval", f"approved:{number}", timeout="3d")
            return "refused" if answer is None else "shipped"

        @app.task(max_retries=9)
        def mail(number: int, ctx: SyncContext) -> str:
            time.sleep(20)
            text: str = ctx.run("text", str, number)
            return str(count.submit_sync(int(text)).result())

        @app.task(max_retries=9)
        async def count(number: int) -> int:
            self.mailed[number] += 1
            return number

        @app.cron("30 2 * * *", timezone="Europe/Berlin")
        @app.task(max_retries=9)
        async def nightly() -> None:
            self.nights.append(datetime.fromtimestamp(time.time(), UTC))

        self.parcel = flow = app.workflow("parcel")

        @flow.task(max_retries=9)
        async def pack(number: int) -> int:
            return number

        @pack.undo(max_retries=9)
        async def unpack(job: EndedJob) -> None:
            self.unpacked.append(job.output)

        @flow.task(after=pack, max_retries=0)
        async def send(pack: int) -> None:
            raise ValueError("the parcel is lost")

        self.order, self.mail = order, mail


async def live(seed: int, days: int) -> tuple[Shop, list[str], dict[str, str]]:
    shop = Shop()
    async with simulated(shop.app, seed=seed, faults=FAULTS, start=SPRING) as world:
        orders = {}
        for day in range(days):
            orders[day] = await shop.order.submit(day)
            await shop.mail.submit(day)
            await world.run("2d" if day % 2 else "1h")
            if day % 2 == 0:
                await shop.app.client.events.send(f"approved:{day}")
        await shop.parcel.submit(7)
        await world.settle()
        ended = {str(day): await job.result() for day, job in orders.items()}
        return shop, [*world.story], ended


async def test_every_order_is_paid_once_whoever_dies() -> None:
    shop, story, ended = await live(7, 12)
    assert ended == {str(day): "refused" if day % 2 else "shipped" for day in range(12)}
    assert [len(keys) for keys in shop.paid.values()] == [1] * 12  # the bank charges a key once
    assert sorted(shop.mailed) == [*range(12)]
    assert shop.unpacked == [7]
    assert sum("worker" in line and "killed" in line for line in story) > 9
    assert sum("node" in line and "killed" in line for line in story) > 0
    # The job runs at 02:30 in Berlin, and also in the night in which that time does not exist.
    nights = {night.date(): night for night in shop.nights}
    assert [*nights] == [SPRING.date() + timedelta(days) for days in range(len(nights))]
    assert {night.hour for day, night in nights.items() if day.day < 29 and day.month == 3} == {1}
    assert {night.hour for day, night in nights.items() if day.month == 4} == {0}


async def test_the_same_seed_gives_the_same_run() -> None:
    (_, first, _), (_, again, _), (_, other, _) = [await live(seed, 3) for seed in (7, 7, 8)]
    assert first == again != other


@pytest.mark.real
def test_the_same_seed_gives_the_same_run_in_every_process() -> None:
    code = (
        "import asyncio, test_simulated as told\n"
        "print('STORY', '|'.join(asyncio.run(told.live(7, 3))[1]))"
    )
    told = [
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=Path(__file__).parent, env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True, text=True, timeout=100, check=True,
        ).stdout.splitlines()[-1]
        for hash_seed in "12"
    ]  # fmt: skip
    assert told[0].startswith("STORY 2026-03-20 ")
    assert told[0] == told[1]


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_year_can_be_simulated_and_the_real_clock_is_restored() -> None:
    clock, now = time.time, time.time()
    async with simulated(Shop().app, nodes=1, workers=1) as world:
        await asyncio.sleep(365 * 86_400)
        assert (world.now.year, datetime.fromtimestamp(time.time(), UTC).year) == (2027, 2027)
        assert {job.name for job in world.jobs} == {"nightly"}
        assert len(world.jobs) == 365
    assert time.time is clock and time.time() - now < 3600
    await asyncio.wait_for(asyncio.sleep(0.01), 60)


async def test_unsupported_operations_fail_with_an_explanation() -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=0)
    async def call_bank() -> None:
        async with aiohttp.ClientSession() as session:
            await session.get("http://bank.example.org/")

    @app.task(max_retries=0)
    async def start_program() -> None:
        await asyncio.create_subprocess_exec("true")

    @app.task()
    async def ask_others() -> None:
        await elsewhere.submit()

    @Scheduler(name="shop").task()
    async def elsewhere() -> None: ...

    async with simulated(app, nodes=1) as world:
        with pytest.raises(JobFailed, match=r"no node at .*declare all tasks on that Scheduler"):
            await (await ask_others.submit()).result()
        with pytest.raises(JobFailed, match=r"has no network, so bank.example.org:80"):
            await (await call_bank.submit()).result()
        with pytest.raises(JobFailed, match="cannot start processes"):
            await (await start_program.submit()).result()
        assert [job.status for job in world.jobs] == ["failed"] * 3


async def test_a_finished_job_shows_its_unique_key() -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def report() -> None: ...

    async with simulated(app, nodes=1) as world:
        await (await app.submit("report", key="march")).result()
        await (await report.submit()).result()
        assert [job.unique_key for job in world.jobs] == ["march", ""]


async def test_a_failure_says_how_to_repeat_it() -> None:
    with pytest.raises(AssertionError) as caught:
        async with simulated(Scheduler(name="shop"), seed=42, nodes=1) as world:
            await world.run("1d")
            raise AssertionError("not billed")
    assert "seed=42, at 2026-01-02 00:00" in caught.value.__notes__[0]
    with pytest.raises(Stuck, match="the simulation is deadlocked"):
        async with simulated(Scheduler(name="shop"), nodes=1):
            await asyncio.Event().wait()


@pytest.mark.parametrize("minutes", [3, 90])  # few entries are replayed, many come as a snapshot
async def test_a_new_leader_knows_all_finished_jobs(minutes: int) -> None:
    app = Scheduler(name="shop")

    @app.every("1m")
    @app.task()
    async def look() -> int:
        return 7

    async with simulated(app, seed=3) as world:
        await world.run(f"{minutes}m")
        ended, first = len(world.jobs), world.jobs[0]
        digests = {node.raft.state.digest for node in world.cluster.nodes.values()}
        assert len(digests) == 1
        await world.run(f"{minutes}m")
        world.kill_leader()
        await world.run("10m")
        assert len({job.id for job in world.jobs}) == len(world.jobs) >= 2 * ended
        assert (await app.client.jobs.get(first.id)).status == "completed"


async def test_killed_functions_leave_no_errors_behind(caplog: pytest.LogCaptureFixture) -> None:
    """Such errors would hide the real failure of a user's test."""
    app = Scheduler(name="shop")

    @app.task(max_retries=9)
    def rest() -> None:
        time.sleep(600)

    async with simulated(app, seed=1) as world:
        job = await rest.submit()
        await world.run("1m")
        world.kill_worker()
        await job.result()
    gc.collect()
    assert [record for record in caplog.records if record.name == "asyncio"] == []


async def test_a_killed_task_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    app = Scheduler(name="shop")

    async def ask() -> None:
        try:
            await asyncio.sleep(600)
        finally:
            await asyncio.sleep(1)

    @app.task(max_retries=9)
    async def visit() -> None:
        try:
            await ask()
        except RuntimeError:  # Raised by Python, because ask() ignored GeneratorExit.
            logging.getLogger("shop").exception("no answer")

    async with simulated(app, seed=1) as world:
        job = await visit.submit()
        await world.run("1m")
        world.kill_worker()
        await job.result()
    assert [record for record in caplog.records if record.name == "shop"] == []


async def test_a_killed_task_is_closed_inside_an_async_generator_too() -> None:
    app, closed = Scheduler(name="shop"), []

    async def clean_up() -> None:
        try:
            await asyncio.sleep(600)
        finally:
            try:
                await asyncio.sleep(1)
            finally:
                closed.append(True)

    async def pages() -> AsyncIterator[None]:
        yield await clean_up()

    @app.task(max_retries=9)
    async def visit() -> None:
        async for _ in pages():
            pass

    async with simulated(app, seed=1) as world:
        await visit.submit()
        await world.run("1m")
        world.kill_worker()
        assert closed


async def test_a_job_that_hangs_times_out() -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=0, timeout="1h")
    async def hang() -> None:
        await asyncio.sleep(86_400)

    async with simulated(app, nodes=1) as world:
        begun = world.now
        with pytest.raises(JobFailed, match="timeout"):
            await (await hang.submit()).result()
        assert timedelta(hours=1) <= world.now - begun < timedelta(hours=1, minutes=1)


async def test_a_plain_function_that_keeps_sleeping_times_out() -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=0, timeout="1h")
    def poll() -> None:
        while True:
            time.sleep(1)

    async with simulated(app, nodes=1) as world:
        with pytest.raises(JobFailed, match="timeout"):
            await (await poll.submit()).result()
        assert world.now.hour == 1


async def test_exceeding_jobs_max_is_predicted_or_detected() -> None:
    app = Scheduler(name="shop")

    @app.every("1h")
    @app.task(max_retries=0)
    async def look() -> None: ...

    @app.task(max_retries=0)
    async def again() -> None:
        await again.submit()

    async with simulated(app, nodes=1, jobs_max=1000) as world:
        await world.run("30d")  # 720 jobs
    with pytest.raises(Stuck, match=r"launch about 8,\d+ jobs within these 365 days.*jobs_max"):
        async with simulated(app, nodes=1, jobs_max=1000) as world:
            await world.run("365d")
    assert world.now < datetime(2026, 1, 3, tzinfo=UTC)
    with pytest.raises(Stuck, match=r"50 jobs have ended, 51 of them again, which .*jobs_max"):
        async with simulated(app, nodes=1, jobs_max=50) as world:
            await again.submit()
            await world.settle()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"workers": 0}, "at least one node, one worker"),
        ({"start": datetime(2026, 1, 1)}, "start needs a time zone"),
        (
            {"faults": {"kill_all": "1d"}},
            "no fault 'kill_all': choose from kill_worker, kill_leader",
        ),
        ({"faults": {"kill_worker": "1ms"}}, "leaves no time to recover"),
    ],
)
async def test_bad_input(options: dict[str, object], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        async with simulated(Scheduler(name="shop"), **options):  # type: ignore[arg-type]
            pass


@pytest.mark.real
async def test_a_clock_that_was_imported_during_a_simulation_is_real_afterwards() -> None:
    async with simulated(
        Scheduler(name="shop"), nodes=1, workers=1, start=datetime(2001, 1, 1, tzinfo=UTC)
    ):
        from time import time as imported_time
    assert datetime.fromtimestamp(imported_time(), UTC).year > 2001


async def test_a_fake_server_is_a_context_manager() -> None:
    async with simulated(Scheduler(name="shop"), nodes=1, workers=1):
        async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 25):
            reader, _ = await asyncio.open_connection("127.0.0.1", 25)
            assert await reader.read() == b""
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("127.0.0.1", 25)


# -- waits for code that is not deployed -----------------------------------------------------------


async def test_a_job_fails_when_its_release_has_had_no_worker_for_an_hour() -> None:
    app = Scheduler(name="shop")

    @app.task(release="gone")
    async def work() -> None:
        pass

    async with simulated(app, nodes=1, workers=1) as world:
        job = await work.submit()
        await world.run("59m")
        assert await job.status() == "pending"
        await world.run("3m")
        assert await job.status() == "failed"


@pytest.mark.parametrize("is_restarted", [True, False])
async def test_a_step_that_the_code_lacks_fails_after_its_wait(is_restarted: bool) -> None:
    """The wait is `release_wait_seconds`. A worker that restarts brings no other version."""
    app = Scheduler(name="shop")

    @app.workflow("sales").task()
    async def load() -> None:
        pass

    async with simulated(app, nodes=1, workers=1) as world:
        workflows = app.client.workflows
        run = await workflows.submit("sales", [{"id": "gone", "name": "sales.gone"}])
        if is_restarted:
            world.kill_worker()
        await world.run("59m")
        assert (await workflows.get(run.id)).status == "running"
        await world.run("3m")
        assert (await workflows.get(run.id)).status == "failed"


async def test_a_function_whose_replay_has_stopped_is_tried_again() -> None:
    app, steps = Scheduler(name="shop"), ["first"]

    @app.task()
    async def work(ctx: Context) -> None:
        await ctx.run(steps[0], asyncio.sleep, 0)
        await ctx.sleep("pause", "1h")

    async with simulated(app, nodes=1, workers=1) as world:
        job = await work.submit()
        await world.run("1m")
        steps[0] = "other"
        await world.run("2h")
        assert await job.status() == "pending"
        steps[0] = "first"
        await world.run("11m")
        assert await job.status() == "completed"

"""The start of an interval keeps the date that it had as the end of the previous interval."""

from datetime import datetime, timedelta
from random import Random
from zoneinfo import ZoneInfo

import pytest
from backfill_helpers import JOB, ONE_STEP
from ledger_helpers import dates_of, later, night
from schedule_helpers import X, complete, store, take

from tests.nightly import first

MIDNIGHT = {"schedule": "0 0 * * *", "timezone": "UTC"}
ZONES = ("UTC", "America/New_York", "America/Los_Angeles", "Europe/Berlin", "Asia/Kolkata")
ZONES += ("Asia/Tokyo", "Pacific/Auckland")


@pytest.fixture
async def worker(api):
    return await api.worker()


async def backfilled(api, worker, dates):
    await api("POST", f"{X}/backfill", {**dates, "confirm": "yes"})
    (job,) = await take(worker)
    await complete(api, worker, job)
    return job


@pytest.mark.parametrize("hours", [2, 12], ids=["same date", "next date"])
@pytest.mark.parametrize("definition", [ONE_STEP, JOB, {**JOB, "keep_runs": 1}])
async def test_a_move_to_the_west_loads_no_day_twice(api, worker, definition, hours):
    await store(api, definition, **MIDNIGHT)
    await night(api, worker)
    await night(api, worker)
    later(api, hours)
    await api("PATCH", X, {"timezone": "America/New_York"})
    job = await night(api, worker)
    yesterday = job.logical.run_date - timedelta(1)
    assert job.logical.data_interval.start.date() == yesterday
    assert job.logical.texts()["interval_start_date"] == str(yesterday)
    later(api, 1)
    assert (await backfilled(api, worker, dates_of(job))).logical == job.logical
    await api("POST", "/v1/jobs", {"name": "t", "logical_time": job.logical.request()})
    (child,) = await take(worker)
    assert child.logical == job.logical == job.logical.read(job.logical.request())


@pytest.mark.parametrize("seed", first(2, range(60)))
async def test_each_day_starts_one_interval_whatever_the_zones(api, worker, seed):
    rng = Random(seed)
    await store(api, ONE_STEP, schedule=f"0 {rng.choice((0, 2, 22))} * * *", timezone="UTC")
    jobs = [await night(api, worker)]
    for _ in range(5):
        later(api, rng.randrange(1, 20))
        await api("PATCH", X, {"timezone": rng.choice(ZONES)})
        jobs += [await night(api, worker) for _ in range(rng.randint(1, 2))]
    planned = {job.logical.nominal_ms: job.logical for job in jobs}
    later(api, 24)
    previous = None
    for item in (await api.get(f"{X}/dates"))["items"][::-1]:
        run = (await backfilled(api, worker, {"from": item["date"], "to": item["date"]})).logical
        assert run == planned.get(run.nominal_ms, run)
        zone = ZoneInfo(previous.timezone if previous else "UTC")
        start = datetime.fromtimestamp(run.start_ms / 1000, zone)
        assert run.data_interval.start.isoformat() == start.isoformat()
        assert start.date() == run.run_date - timedelta(1)
        previous = run

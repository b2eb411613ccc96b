"""The events of a pipeline's dates are protected without an application too."""

import pytest
from backfill_helpers import DAY, ONE_STEP
from ledger_helpers import HOUR_MS, dates_of, later, night, own
from schedule_helpers import TIMING, X, complete, store, take

from cluster.machine.reducers.ledgers.sent_events import recorded_event
from cluster.services.base.times import time_text

WAITING = {"name": "report", "steps": [{"id": "wait", "wait_for": {"event": "loaded"}}]}


@pytest.fixture(autouse=True, params=[False, True], ids=["without an owner", "with an owner"])
async def pipeline(api, request):
    await store(api, ONE_STEP)
    if request.param:
        own(api)


async def announce(api, job):
    logical = {"nominal_at": time_text(job.logical.nominal_ms), "schedule_id": "x"}
    assert (await api("POST", "/v1/events/loaded", {"logical_time": logical})).status < 300


async def test_repeating_a_date_withdraws_its_events(api):
    worker = await api.worker()
    job = await night(api, worker)
    await announce(api, job)
    later(api, 1)
    assert (await api("POST", f"{X}/backfill", dates_of(job))).status == 201
    flow = (await api("POST", "/v1/workflows", WAITING)).json
    assert flow["status"] != "completed"


async def test_a_dates_record_of_an_event_has_its_types(api):
    job = await night(api, await api.worker())
    logical = {"nominal_at": time_text(job.logical.nominal_ms), "schedule_id": "x"}
    state = api.node.raft.state
    date = state.tables.ledgers.by_id["x"].find_date(job.logical.nominal_ms)
    for origin, types in (({"logical_time": logical}, '["Decimal"]'), ({}, '["bytes"]')):
        await api("POST", "/v1/events/loaded", {"payload": "1000", "payload_types": types} | origin)
        assert recorded_event(state, "loaded", date, is_repeat=True).types == types


async def test_a_scheduled_workflow_ignores_the_event_of_a_triggered_run(api):
    worker = await api.worker()
    await night(api, worker)
    await api("PUT", "/v1/schedules/y", TIMING | {"workflow": WAITING})
    api.node.wall.advance(23 * HOUR_MS + 45 * 60_000)  # The next date has no run yet.
    await api("POST", f"{X}/trigger")
    (job,) = await take(worker)
    await announce(api, job)
    await complete(api, worker, job)
    assert (await api("POST", "/v1/schedules/y/backfill", DAY)).status == 201
    run = (await api.get("/v1/workflows"))["items"][0]
    assert (run["name"], run["status"] != "completed") == ("report", True)

"""An acknowledgement covers only the causes that were known, and a lost subject is reported."""

from unittest.mock import Mock

import msgspec
import pytest
from api_fakes import continuing
from backfill_helpers import JOB, ONE_STEP, backfill
from ledger_helpers import dates_of, later, night, own
from schedule_helpers import X, copy_of, day, fail, store, take

from cluster.actors.alerts.evaluator import AlertEvaluator
from cluster.machine.commands import DeleteSchedule

LIMITS = {"failures": 1, "deadline": 7 * 3600, "silence": 30 * 86_400}


class OnCall:
    """Sets one alert, and reads the messages that it creates."""

    def __init__(self, api):
        self.api = api
        self.seen = set()
        self.fail_over()

    def fail_over(self):
        node = self.api.node
        self.leader = AlertEvaluator(node.raft, node.proposer, node.wall, node.ready_queues, Mock())

    async def watch(self, watch, **fields):
        await self.api("PUT", "/v1/channels/ops", {"kind": "slack", "url": "http://127.0.0.1:1"})
        body = {"watch": watch, "limit": LIMITS.get(watch, 1), "notify": ["ops"], **fields}
        answer = await self.api("PUT", "/v1/alerts/a", {**body, "quiet_seconds": 0})
        assert answer.status == 200, answer

    @property
    def incidents(self):
        return [*copy_of(self.api.node.raft.state).tables.incidents.rows()]

    async def events(self):
        await self.leader.evaluate()
        await self.leader.evaluate()
        new = sorted({each for row in self.incidents for each in row.job_ids} - self.seen)
        self.seen.update(new)
        jobs = self.api.node.raft.state.tables.jobs
        return [msgspec.json.decode(bytes(jobs[each].payload))["event"] for each in new]

    async def acknowledge(self):
        await self.api("POST", f"/v1/incidents/{self.incidents[-1].id}/acknowledge", {})
        assert {*await self.events()} == {"acknowledged"}
        self.fail_over()


@pytest.fixture
def ops(api):
    return OnCall(api)


@pytest.fixture
async def worker(api):
    return await api.worker()


@pytest.mark.parametrize("subject", ["x", "*"])
@pytest.mark.parametrize("watch", ["failures", "deadline"])
async def test_each_newly_late_date_notifies(api, worker, ops, watch, subject):
    await store(api, ONE_STEP, keep_runs=2)
    own(api)
    await ops.watch(watch, schedule=subject)
    await night(api, worker, fail)
    later(api, 8)
    assert await ops.events() == ["firing"]
    await ops.acknowledge()
    await night(api, worker)
    later(api, 8)
    assert await ops.events() == []
    for event, hours in (("firing", 9), ("reminder", 8)):
        job = await night(api, worker, fail)
        later(api, hours)
        assert await ops.events() == [event]
        assert day(job) in ops.incidents[-1].text
    await ops.acknowledge()
    await api("POST", f"{X}/backfill", dates_of(job))
    assert await ops.events() == []
    await fail(api, worker, *await take(worker))
    assert await ops.events() == []
    await backfill(api, worker, dates_of(job))
    assert await ops.events() == []


async def test_an_older_date_is_named_and_pages_again_after_its_delay(api, worker, ops):
    await store(api, ONE_STEP)
    own(api)
    pager = {"kind": "pagerduty", "secret": "k" * 32, "url": "http://127.0.0.1:1"}
    await api("PUT", "/v1/channels/pager", pager)
    await ops.watch("failures", schedule="x", notify=["pager"], for_seconds=600)
    older = await night(api, worker)
    await night(api, worker, fail)
    assert await ops.events() == []
    later(api, 1)
    assert await ops.events() == ["firing"]
    await ops.acknowledge()
    await backfill(api, worker, dates_of(older), failing=[0])
    assert await ops.events() == []
    later(api, 1)
    assert await ops.events() == ["over", "firing"]
    old, new = ops.incidents
    assert old.key != new.key
    assert day(older) in new.text


async def test_a_date_under_repair_still_misses_its_deadline(api, worker, ops):
    await store(api, ONE_STEP)
    await ops.watch("deadline", schedule="x")
    await night(api, worker, fail)
    later(api, 8)
    assert await ops.events() == ["firing"]
    await ops.acknowledge()
    job = await night(api, worker, fail)
    later(api, 1)
    await api("POST", f"{X}/backfill", dates_of(job))
    later(api, 7)
    assert await ops.events() == ["firing"]


@pytest.mark.parametrize("verb", ["backfill", "rerun"])
async def test_a_failing_repetition_is_one_cause(api, worker, ops, verb):
    await store(api, ONE_STEP)
    own(api)
    await ops.watch("failures", schedule="x")
    jobs = [await night(api, worker) for _ in range(5)]
    await backfill(api, worker, dates_of(jobs[0]), failing=[0])
    assert await ops.events() == ["firing"]
    await ops.acknowledge()
    await api("POST", f"{X}/{verb}", {**dates_of(jobs[0], jobs[3]), "max_parallel": 1})
    for events in ([], ["firing"], [], []):  # The first date is known.
        await fail(api, worker, *await take(worker))
        assert await ops.events() == events
        if events:
            await ops.acknowledge()
    await night(api, worker, fail)
    assert await ops.events() == ["firing"]


@pytest.mark.parametrize("kind", ["jobs", "pipeline", "paused pipeline"])
async def test_a_frequent_schedule_notifies_once_for_each_day(api, worker, ops, kind):
    is_paused = kind == "paused pipeline"
    await store(api, JOB if kind == "jobs" else ONE_STEP, schedule="0 1,2,3 * * *")
    own(api)
    await ops.watch("failures", schedule="x")
    while (await night(api, worker)).logical.nominal_at.hour != 3:
        pass
    if is_paused:
        await api("POST", f"{X}/pause")
    for hours, events in ((22, ["firing"]), (1, []), (1, []), (22, ["firing"])):
        if is_paused:
            later(api, hours)
        else:
            await night(api, worker, fail)
        assert await ops.events() == events
        if events:
            await ops.acknowledge()


@pytest.mark.parametrize("watch", ["checkins", "waiting", "oldest"])
async def test_an_alert_on_the_cluster_fires_for_a_second_culprit(api, ops, watch):
    await ops.watch(watch)
    for name in ("first", "second"):
        checkin = await api("PUT", f"/v1/checkins/{name}", {"every_seconds": 86_400})
        await api("POST", f"{checkin.json['path']}/1")
        await api("POST", "/v1/jobs", {"name": "t", "queue": name})
        later(api, 1)
        assert await ops.events() == ["firing"]
        await ops.acknowledge()
    assert "second" in ops.incidents[-1].text


async def test_the_loss_of_a_further_worker_fires_again(api, worker, ops):
    await ops.watch("workers", limit=3)
    assert await ops.events() == ["firing"]
    await ops.acknowledge()
    await api.node.registry.leave(worker.id)
    assert await ops.events() == ["firing"]


@pytest.mark.parametrize("watch", LIMITS)
async def test_an_alert_says_that_its_schedule_is_gone(api, ops, watch):
    await store(api, JOB)
    await ops.watch(watch, schedule="x")
    await api("POST", f"{X}/pause")
    own(api, stopped_ms=api.node.wall.now_ms())
    assert await ops.events() == ["firing"]
    assert "has left the code" in ops.incidents[-1].text
    own(api)
    assert await ops.events() == ["over"]
    await api.node.proposer.propose(DeleteSchedule("x"))
    assert await ops.events() == ["firing"]
    assert "no longer exists" in ops.incidents[-1].text


@pytest.mark.parametrize(("subject", "events"), [("backup", ["firing"]), ("*", [])])
async def test_only_an_alert_that_names_a_check_in_misses_it(api, ops, subject, events):
    await api("PUT", "/v1/checkins/backup", {"every_seconds": 60})
    await ops.watch("checkins", checkin=subject)
    await api("DELETE", "/v1/checkins/backup")
    assert await ops.events() == events


async def test_an_incident_from_level_14_learns_its_causes_silently(tmp_path):
    """Release 0.7.0 wrote the log at feature level 14, with `stored_logs/make.py`."""
    async with continuing(tmp_path, "incident") as (api, messages):
        worker, ops = await api.worker(), OnCall(api)
        ops.seen.update(messages)
        assert await ops.events() == []
        await night(api, worker, fail)
        assert await ops.events() == ["firing"]

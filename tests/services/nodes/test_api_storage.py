"""Tests the account of memory and disk in the status, the metrics and the refusals."""

import asyncio
import gc
from collections import Counter

import pytest

from cluster.actors.storage import space_duties
from cluster.actors.storage.command_growth import GROWTH
from cluster.machine.commands import COMMANDS, CancelJobs
from cluster.machine.reducers.jobs.storage.memory_per_queue import JOB_BYTES
from cluster.machine.stored.durable.commands import AdvanceFunctions, Save
from cluster.machine.stored.durable.rows import COMPLETED, Record
from cluster.machine.stored.jobs.tables import checkpoints
from cluster.machine.stored.workflows.commands import LimitFanOuts
from cluster.services.base.errors import ProblemError
from cluster.vitals import memory as kernel
from cluster.vitals.budgets import MIB, DiskUse
from quorate.wire.frames.from_worker import PiecesItem

BIG = [{"name": "t", "queue": "big", "payload": f"{n}" + "x" * 100_000} for n in range(30)]
SMALL = [{"name": "t", "max_retries": 0}] * 2_000
TEXT = "x" * 20_000
WRITES = {
    "schedule": ("POST", "/v1/schedules", {"name": "t", "schedule": "0 0 1 1 *"}),
    "message": ("POST", "/v1/jobs/1/messages", {"topic": "t", "payload": 1}),
    "event": ("POST", "/v1/events/paid", {"payload": 1}),
    "workflow": ("POST", "/v1/workflows", {"name": "w", "steps": [{"id": "a", "name": "t"}]}),
    "rule": ("PUT", "/v1/rules/r", {"event": "paid", "job": {"name": "t"}}),
    "change": ("PATCH", "/v1/jobs/1", {"payload": TEXT}),
}


@pytest.fixture
def use(node, monkeypatch):
    """Gives the node a limit of 100 MiB. Returns a function that sets the MiB in use."""
    vitals = node.parts.vitals
    vitals.memory.limit = 100 * MIB

    def set_use(mib: float) -> None:
        monkeypatch.setattr(kernel, "used_bytes", lambda bound: round(mib * MIB))
        vitals.check()

    return set_use


def test_every_command_declares_what_it_can_add():
    wrong = {command.__name__ for command in COMMANDS} ^ GROWTH.keys()
    assert not wrong, f"add {wrong} to GROWTH in cluster/actors/storage/command_growth.py"


@pytest.mark.parametrize("write", WRITES)
async def test_a_full_node_refuses_every_write_that_adds_state(api, node, use, write):
    await api.submit()
    use(98)
    before = node.parts.raft.state.digest
    refused = await api(*WRITES[write])
    assert (refused.status, refused.code) == (503, "memory_full")
    assert node.parts.raft.state.digest == before
    use(50)
    assert (await api(*WRITES[write])).status < 300


async def test_the_kind_that_fills_the_node_is_refused_first(api, node, use):
    await api.submit()
    method, path, schedule = WRITES["schedule"]
    for _ in range(20):
        await api(method, path, schedule | {"payload": TEXT})
    use(92)
    await node.parts.storage.measure()
    assert (await api(method, path, schedule)).code == "memory_full"
    assert (await api(*WRITES["message"])).status < 300


async def test_a_node_over_its_limit_runs_jobs_and_serves_an_operator(api, node, use):
    dead = await api.bury()
    await api("POST", "/v1/jobs/batch", SMALL[:2])
    first = await api(*WRITES["event"], Idempotency_Key="once")
    use(150)
    assert (await api(*WRITES["event"], Idempotency_Key="once")).status == first.status < 300
    purge = await api("POST", "/v1/dlq/purge", {"ids": [dead]}, Idempotency_Key="purge")
    assert purge.json["count"] == 1
    assert (await api("POST", "/v1/jobs/cancel", {"ids": ["2"]})).status == 200
    worker = await api.worker()
    (job,) = await worker.take()
    assert await node.registry.complete(worker.id, [job.job_id], [job.attempt], None, None) == []
    tables = node.parts.raft.state.tables
    assert (len(tables.jobs), len(tables.dead)) == (0, 0)


async def test_jobs_with_keys_are_charged_for_their_failure_in_concurrent_requests(api, node, use):
    use(85)
    jobs = [job | {"keys": {"customer": "c"}} for job in SMALL]
    answers = await asyncio.gather(*(api("POST", "/v1/jobs/batch", jobs) for _ in range(8)))
    assert Counter(answer.status for answer in answers) == {201: 3, 503: 5}
    assert "more if they fail" in answers[-1].json["detail"]
    await node.parts.storage.measure()
    assert node.parts.vitals.memory.charged == 3 * len(SMALL) * JOB_BYTES
    await node.parts.proposer.propose(CancelJobs([*range(1, 3 * len(SMALL) + 1)]))
    use(84)
    await api.submit()


async def test_a_full_node_replays_a_few_dead_letters_but_not_a_backlog(api, node, use):
    await api("POST", "/v1/jobs/batch", [{"name": "t", "queue_timeout_seconds": 1}] * 600)
    node.wall.advance(2_000)
    await api("POST", "/v1/jobs/batch", SMALL)
    use(92)
    assert (await api("POST", "/v1/dlq/replay", {"all": True})).code == "memory_full"
    assert (await api("POST", "/v1/dlq/replay", {"ids": ["1"]})).json["count"] == 1


async def test_a_node_that_dead_letters_have_filled_replays_them_in_parts(api, node, use):
    await api("POST", "/v1/jobs/batch", [{"name": "t", "queue_timeout_seconds": 1}] * 2_000)
    node.wall.advance(2_000)
    await node.parts.proposer.propose(CancelJobs([]))
    use(98)
    tables = node.parts.raft.state.tables
    assert (await api("POST", "/v1/dlq/replay", {"all": True})).code == "memory_full"
    assert (len(tables.jobs), len(tables.dead)) == (1_000, 1_000)
    await node.parts.proposer.propose(CancelJobs([*range(1_001, 2_001)]))
    assert (await api("POST", "/v1/dlq/replay", {"all": True})).json["count"] == 1_000


async def test_a_batch_that_cannot_fit_is_refused_by_a_node_that_does_not_warn(api, node, use):
    node.parts.vitals.memory.limit = 40 * MIB
    use(31)
    refused = await api("POST", "/v1/jobs/batch", SMALL * 5)
    assert refused.code == "memory_full" and "send fewer at a time" in refused.json["detail"]


async def test_memory_that_the_process_keeps_is_available_to_new_work(api, node, use):
    jobs = [{"name": "t", "payload": f"{n}" + TEXT * 5} for n in range(70)]
    await api("POST", "/v1/jobs/batch", jobs)
    use(90)
    await node.parts.storage.measure()
    assert (await api("POST", "/v1/jobs", {"name": "t"})).code == "memory_full"
    await node.parts.proposer.propose(CancelJobs([*range(1, 71)]))
    await node.parts.storage.measure()
    await api.submit()
    use(97)
    assert (await api("POST", "/v1/jobs", {"name": "t"})).code == "memory_full"


async def test_functions_wait_for_the_account_and_not_for_a_full_history(api, node):
    job_id = int(await api.submit())
    await (await api.worker()).take()
    save = Save(job_id, 1, 1, Record(b'"s"', COMPLETED, b'"%b"' % (b"x" * 2 * MIB)))
    await node.parts.proposer.propose(AdvanceFunctions(0, [save]))
    new_id, capacity = int(await api.submit()), node.parts.step_capacity
    node.budgets.disk = DiskUse(volume=100 * MIB, free=MIB, history=99 * MIB)
    await node.parts.storage.measure()
    assert capacity.pause_seconds(new_id) == 0
    node.budgets.disk = DiskUse(volume=20 * MIB, free=20 * MIB)
    await node.parts.storage.measure()
    assert capacity.pause_seconds(new_id) > 0 == capacity.pause_seconds(job_id)


async def test_the_account_is_measured_again_when_the_memory_grows(api, node, use):
    account = node.parts.storage
    use(50)
    await account.measure()
    await api("POST", "/v1/jobs/batch", BIG)
    await account.receive(None)
    assert account.state_memory < MIB
    use(56)
    await account.receive(None)
    assert account.state_memory > 2 * MIB


async def test_a_full_node_evicts_its_oldest_finished_workflows(api, node, use, monkeypatch):
    monkeypatch.setattr(space_duties, "STEP_BYTES", MIB)
    monkeypatch.setattr(space_duties, "READ_MS", 0)
    ids = [(await api(*WRITES["workflow"])).json["id"] for _ in range(9)]
    for each in ids[:-1]:
        await api("POST", f"/v1/workflows/{each}/cancel")
        node.wall.advance(1)
    services = node.parts
    evictor = space_duties.ItemResultEvictor(
        services.raft, services.proposer, services.clock, services.vitals
    )
    for used, kept in ((50, ids), (95, ids[4:]), (95, ids[5:]), (95, ids[5:])):
        use(used)
        await evictor.receive(None)
        assert [*map(str, services.raft.state.tables.workflows.by_id)] == kept


@pytest.mark.parametrize(("window", "cause"), [(0, "wait for a retry"), (1, "retries start first")])
async def test_why_names_the_memory_if_a_new_job_is_held(api, node, window, cause):
    ids, ready = [await api.submit() for _ in range(3)], node.parts.ready

    async def held() -> dict[str, str]:
        ready.begin_pass(0)
        details = {}
        for job_id in ids:
            for obstacle in (await api.get(f"/v1/jobs/{job_id}/why"))["obstacles"]:
                if obstacle["gate"] == "memory_full":
                    details[job_id] = obstacle["detail"]
        return details

    assert await held() == {}
    ready.hold_new_jobs(lambda queue: window)
    details = await held()
    assert [*details] == ids[window:]
    assert all(cause in detail for detail in details.values())
    ready.release_new_jobs()
    assert await held() == {}


@pytest.mark.parametrize(("max_parallel", "is_throttled"), [(None, True), (10, False)])
async def test_a_fan_out_names_the_memory_if_it_is_throttled(api, node, max_parallel, is_throttled):
    step = {"id": "a", "name": "t", "each": [*range(30)], "max_parallel": max_parallel}
    await node.parts.proposer.propose(LimitFanOuts(0))
    flow = (await api("POST", "/v1/workflows", {"name": "w", "steps": [step]})).json

    async def reason() -> str:
        return (await api.get(f"/v1/workflows/{flow['id']}"))["steps"][0]["reason"] or ""

    assert await reason() == ("memory_full" if is_throttled else "")
    await node.parts.proposer.propose(LimitFanOuts(1_000))
    assert await reason() == ""


async def test_eviction_and_compaction_wait_for_the_snapshot_of_a_full_node(node):
    services, brake = node.parts, node.parts.storage.fork_brake
    evictor = space_duties.ItemResultEvictor(
        services.raft, services.proposer, services.clock, services.vitals
    )
    brake.is_on = True
    waits = [evictor.receive(None), services.raft.spiller.until_allowed()]
    done, waiting = await asyncio.wait([*map(asyncio.ensure_future, waits)], timeout=0.2)
    assert not done
    brake.is_on = False
    await asyncio.gather(*waiting)


@pytest.fixture
async def fork(node, use):
    """Runs the brake of a snapshot in 200 MiB, of which 100 are in use. It acts at 140 MiB.
    Cancel the task to end the snapshot."""
    vitals = node.parts.vitals
    vitals.memory.limit = vitals.budgets.memory_limit = 200 * MIB
    use(100)
    watch = asyncio.create_task(node.parts.storage.fork_brake.watch(lambda pause: None))
    yield watch
    watch.cancel()


async def test_a_large_batch_waits_for_a_snapshot_that_needs_the_memory(api, node, use, fork):
    use(137)
    batch = asyncio.create_task(api("POST", "/v1/jobs/batch", BIG[:10]))
    await asyncio.sleep(2)
    assert not batch.done() and not node.parts.storage.fork_brake.is_on
    assert (await api("POST", "/v1/jobs/batch", SMALL[:10])).status == 201
    fork.cancel()
    assert (await batch).status == 201


async def test_large_batches_share_the_memory_that_a_snapshot_leaves(api, node, fork):
    with node.parts.vitals.reserve_memory(6 * MIB):
        batch = asyncio.create_task(api("POST", "/v1/jobs/batch", BIG[:10]))
        await asyncio.sleep(2)
        assert not batch.done()
    assert (await batch).status == 201


async def test_a_large_batch_is_not_read_while_writes_wait_for_a_snapshot(api, use, fork):
    use(150)
    await asyncio.sleep(1)
    use(100)  # Writes still wait, until the fork has ended.
    refused = await api("POST", "/v1/jobs/batch", b"[" * MIB)
    assert (refused.code, "snapshot" in refused.json["detail"]) == ("overloaded", True)


async def test_small_steps_stop_before_the_memory_runs_out(api, node, use):
    job_id = int(await api.submit())
    await (await api.worker()).take()
    node.parts.vitals.memory.limit = MIB
    use(0.5)
    saves = [Save(job_id, 1, n, Record(b'"%d"' % n, COMPLETED, b"1")) for n in range(1, 300)]
    await node.parts.proposer.propose(AdvanceFunctions(0, saves))
    jobs, waits = (int(await api.submit()), job_id), []
    for used in (0.5, 0.91, 0.95, 0.98):
        use(used)
        waits.append([node.parts.step_capacity.pause_seconds(each) > 0 for each in jobs])
    assert waits == [[False, False], [True, False], [True, False], [True, True]]


@pytest.mark.parametrize(
    "invalid",
    [{"retry": {"base_seconds": 3600}}, {"keys": {"a": " b"}}, {"payload": TEXT * 60}],
    ids=["options", "keys", "payload"],
)
@pytest.mark.parametrize("count", [1, 3])
async def test_the_errors_of_a_batch_are_freed_without_the_garbage_collector(api, invalid, count):
    gc.collect()
    gc.disable()
    try:
        answer = await api("POST", "/v1/jobs/batch", [{"name": "t"} | invalid] * count)
        kept = [each for each in gc.get_objects() if type(each) is ProblemError]
    finally:
        gc.enable()
    assert len(answer.json["errors"]) == count
    assert not kept


async def test_a_full_node_saves_checkpoints_up_to_their_own_limit(api, use, monkeypatch, caplog):
    monkeypatch.setattr(checkpoints, "TOTAL_BYTES_MAX", 40_000)
    monkeypatch.setattr(checkpoints, "BYTES_SHARE", 0)
    await api("POST", "/v1/jobs/batch", [{"name": "t", "max_retries": 0}] * 3)
    await (await api.worker(slots=3)).take()

    async def save(job_id: int) -> int:
        body = {"attempt": 1, "checkpoint": "x" * 15_000}
        return (await api("PUT", f"/v1/jobs/{job_id}/checkpoint", body)).status

    use(98)
    assert [await save(job_id) for job_id in (1, 2, 3)] == [204, 204, 413]
    assert "checkpoints are not saved" in caplog.text
    with monkeypatch.context() as patch:  # A replay can exceed the limit.
        patch.setattr(checkpoints, "TOTAL_BYTES_MAX", 1)
        small = {"attempt": 1, "checkpoint": {"retries": 1}}
        assert (await api("PUT", "/v1/jobs/3/checkpoint", small)).status == 204
    failure = {"attempt": 1, "error": "broken"}
    assert (await api("PUT", "/v1/jobs/1/fail", failure)).status < 300
    assert await save(3) == 204  # A dead letter does not count.


async def test_a_node_over_its_limit_accepts_what_workers_need_to_drain_it(api, node, use):
    use(98)
    await node.parts.storage.measure()

    def version(release: str) -> dict[str, object]:
        return {"manifest": {"release": release}, "queues": ["default"], "starts_worker": True}

    assert (await api("POST", "/v1/apps/shop/versions", version("1"))).json["is_current"]
    assert (await api("POST", "/v1/locks/db", {"owner": "job"})).status < 300
    node.parts.vitals.memory.limit = 10_000
    await node.parts.storage.measure()
    assert (await api("POST", "/v1/apps/shop/versions", version("2"))).code == "memory_full"


async def test_a_full_node_follows_a_larger_limit(api, node, use, monkeypatch):
    use(98)
    assert (await api("POST", "/v1/jobs", {"name": "t"})).code == "memory_full"
    monkeypatch.setattr(node.parts.vitals, "_read_limit", lambda: kernel.MemoryLimit(400 * MIB))
    node.parts.vitals._check_all()
    await api.submit()
    assert node.budgets.memory_limit == 400 * MIB


async def test_a_refusal_and_the_status_name_what_holds_the_memory(api, node):
    await api("POST", "/v1/jobs/batch", BIG)
    await node.parts.storage.measure()
    memory = node.parts.vitals.memory
    memory.limit, memory.reserved = 100 * MIB, 10 * MIB
    memory.note(81 * MIB)
    refused = await api("POST", "/v1/jobs", BIG[0] | {"payload": 1})
    assert refused.code == "memory_full"
    status = await api.get("/v1/cluster")
    for text in (refused.json["detail"], *status["warnings"]):
        assert "10 are reserved" in text and "unfinished jobs: 2 MiB); start more workers" in text
    shown = status["storage"]["memory"]
    assert (sum(shown["kinds"].values()), shown["full_in_seconds"]) == (81 * MIB, 0)
    assert b'quorate_storage_fill_ratio{resource="memory"} 1.011' in node.parts.metrics.render()


async def test_a_backlog_is_refused_while_its_snapshots_would_not_fit(api, node):
    await api("POST", "/v1/jobs/batch", BIG)
    await api.submit(queue="small")
    node.budgets.disk = DiskUse(volume=29 * MIB, free=29 * MIB)
    await node.parts.storage.measure()
    refused = await api("POST", "/v1/jobs", BIG[0])
    assert refused.code == "disk_full" and "unfinished jobs: 15 MiB" in refused.json["detail"]
    await api.submit(queue="small")
    await node.parts.proposer.propose(CancelJobs([*range(1, 31)]))
    await node.parts.storage.measure()
    await api.submit(queue="big")


async def test_a_history_that_is_full_of_kept_jobs_refuses_work(api, node):
    node.budgets.disk = DiskUse(volume=2048 * MIB, free=1900 * MIB, history=100 * MIB)
    node.budgets.is_history_full = True
    await node.parts.storage.measure()
    refused = await api("POST", "/v1/jobs", {"name": "t"})
    assert refused.code == "disk_full" and "kept forever" in refused.json["detail"]
    node.budgets.is_history_full = False
    await node.parts.storage.measure()
    await api.submit()


async def test_running_jobs_get_their_children_in_the_room_of_snapshots(api, node, use):
    """Otherwise no job of a backlog that waits for children could ever end."""
    node.parts.vitals.memory.reserved = 24 * MIB
    use(90)
    from_job = {"X-Quorate-From-Job": "true"}
    assert (await api("POST", "/v1/jobs", {"name": "t"})).code == "memory_full"
    assert (await api("POST", "/v1/jobs", {"name": "t"}, **from_job)).status < 300
    many = await api("POST", "/v1/jobs/batch", SMALL, **from_job)
    assert many.code == "memory_full"
    use(100)
    assert (await api("POST", "/v1/jobs", {"name": "t"}, **from_job)).code == "memory_full"


async def test_a_full_history_refuses_jobs_only_if_it_must_not_yield(api, node):
    node.budgets.disk = DiskUse(volume=2048 * MIB, free=48 * MIB, history=2000 * MIB)
    await node.parts.storage.measure()
    await api.submit()
    node.budgets.history_yields = False
    await node.parts.storage.measure()
    refused = await api("POST", "/v1/jobs", {"name": "t"})
    assert refused.code == "disk_full" and "(history: 2,000 MiB)" in refused.json["detail"]


async def test_a_history_that_must_not_yield_refuses_small_queues_too(api, node):
    await api("POST", "/v1/jobs/batch", BIG)
    node.budgets.history_yields, node.budgets.history_bytes_max = False, 100 * MIB
    node.budgets.disk = DiskUse(volume=2048 * MIB, free=1947 * MIB, history=101 * MIB)
    await node.parts.storage.measure()
    for queue in ("big", "small"):
        refused = await api("POST", "/v1/jobs", {"name": "t", "queue": queue})
        assert refused.code == "disk_full" and "raise history_max_mb" in refused.json["detail"]


async def test_a_volume_without_free_space_shows_as_full(api, node):
    node.budgets.disk = DiskUse(volume=2048 * MIB, history=2048 * MIB, reserve=300 * MIB)
    await node.parts.storage.measure()
    assert (await api.get("/v1/cluster"))["storage"]["disk"]["fill_ratio"] == 1


@pytest.mark.parametrize(("used", "kept"), [(1.6, 20), (3.0, 6)])
async def test_live_logs_and_streams_shrink_while_the_memory_is_short(api, node, use, used, kept):
    await api("POST", "/v1/jobs/batch", SMALL[:20])
    worker, live = await api.worker(slots=20), node.parts.live
    await worker.take()
    node.parts.vitals.memory.limit = round(3.2 * MIB)
    use(used)
    for job_id in range(1, 21):
        live.add_log(job_id, 1, "x" * 16_000)
        live.streams.add_chunks(0, [PiecesItem(job_id, 1, 1, [b'"%b"' % (b"x" * 16_000)])])
    assert len(live._logs) == kept
    assert live.streams._size // 16_000 == kept


async def test_a_node_whose_disk_dead_letters_have_filled_replays_them(api, node, use):
    await api("POST", "/v1/jobs/batch", [{"name": "t", "queue_timeout_seconds": 1}] * 600)
    node.wall.advance(2_000)
    await node.parts.proposer.propose(CancelJobs([]))
    use(10)
    node.parts.storage.disk_share = 1.1
    assert (await api("POST", "/v1/jobs/batch", SMALL)).code == "disk_full"
    assert (await api("POST", "/v1/dlq/replay", {"all": True})).json["count"] == 600


@pytest.mark.parametrize("used", [89.5, 98])
@pytest.mark.parametrize("changes", [{}, {"payload_merge": {"a": 1}}])
async def test_a_replay_counts_the_steps_of_the_workflows_that_it_resumes(
    api, node, use, used, changes
):
    use(10)
    first = {"id": "first", "name": "t", "max_retries": 0, "queue_timeout_seconds": 1}
    first["payload"] = {}
    steps = [first, *({"id": f"s{n}", "name": "t", "after": ["first"]} for n in range(99))]
    for _ in range(30):
        assert (await api("POST", "/v1/workflows", {"name": "w", "steps": steps})).status < 300
    node.wall.advance(2_000)
    await node.parts.proposer.propose(CancelJobs([]))
    await node.parts.storage.measure()
    node.parts.vitals.memory.reserved = 0
    use(used)
    tables = node.parts.raft.state.tables
    assert len(tables.dead) == 30
    for _ in range(2):
        assert (await api("POST", "/v1/dlq/replay", {"all": True} | changes)).code == "memory_full"
        assert len(tables.jobs) == 10
        await node.parts.storage.measure()
        node.parts.vitals.memory.reserved = 0


async def test_a_snapshot_refuses_the_large_backlog_before_it_pauses(api, node, use, fork):
    await api("POST", "/v1/jobs/batch", SMALL)
    brake, small = node.parts.storage.fork_brake, {"name": "t", "queue": "small"}
    use(130)
    await asyncio.sleep(1)
    assert not brake.is_on
    assert (await api("POST", "/v1/jobs", {"name": "t"})).code == "memory_full"
    assert (await api("POST", "/v1/jobs", {"name": "t"}, X_Quorate_From_Job="true")).status == 201
    assert (await api("POST", "/v1/jobs", small)).status == 201
    fork.cancel()
    await asyncio.sleep(0)
    await api.submit()


async def test_the_status_and_a_metric_show_a_pause(api, use, fork):
    use(150)
    await asyncio.sleep(1)
    assert "applies no writes" in " ".join((await api.get("/v1/cluster"))["warnings"])
    assert "quorate_snapshot_paused 1" in await (await api.client.get("/metrics")).text()
    from_job = await api("POST", "/v1/jobs", {"name": "t"}, X_Quorate_From_Job="true")
    assert from_job.code == "memory_full"
    fork.cancel()
    await asyncio.sleep(0)
    assert "applies no writes" not in " ".join((await api.get("/v1/cluster"))["warnings"])

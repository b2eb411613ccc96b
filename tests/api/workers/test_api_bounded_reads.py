"""A request reads only a bounded part of a backlog whose payloads are on disk."""

from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from api_fakes import Api
from msgspec.structs import replace
from worker_stream_link import linked

from cluster.actors.dispatch import assignment_delivery
from cluster.actors.workers.connection_types import AttemptError
from cluster.history.record_types import row_bytes
from cluster.machine import views
from cluster.machine.effects import Finished
from cluster.machine.stored.jobs.lifecycle import CANCELLED
from cluster.services.access.proposing import propose
from cluster.services.jobs import replay_payload_patch
from cluster.state_memory.spilling import RESIDENT_BYTES, Spiller
from cluster.utils import scratch_files

JOBS, PAYLOAD_BYTES, PAGE_BYTES = 40, 10_000, 45_000
READ_BYTES_MAX = 2 * PAGE_BYTES
HEARTBEAT_MS = 3_000
WORKER = {"slots": JOBS, "queues": ["default"], "tasks": ["t"], "speaks": []}


def payload_of(job_id: int | str) -> str:
    return f"{job_id:x>{PAYLOAD_BYTES}}"


class Disk:
    """Moves a node's payloads to disk, and counts the bytes that it reads back."""

    def __init__(self, api: Api, folder: Path) -> None:
        self.read_bytes = 0
        self._api, self._spiller = api, Spiller(folder)

    def spill(self) -> None:
        self._spiller.spill_now(self._api.node.raft.state, RESIDENT_BYTES)
        self.read_bytes = 0


@pytest.fixture
def disk(api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disk:
    disk, read = Disk(api, tmp_path), scratch_files._File.read

    def counted(file: Any, offset: int, length: int) -> bytes:
        disk.read_bytes += length
        return read(file, offset, length)

    monkeypatch.setattr(scratch_files._File, "read", counted)
    for limit in (
        "cluster.services.jobs.lookup_and_listing.PAGE_BYTES_MAX",
        "cluster.services.base.pagination.PAGE_BYTES_MAX",
        "cluster.services.jobs.replay_payload_patch.PART_BYTES_MAX",
        "cluster.actors.workers.long_polls.POLL_BYTES_MAX",
        "cluster.actors.dispatch.assignment_delivery.PART_BYTES_MAX",
        "cluster.api.workers.stream_websocket.PART_BYTES_MAX",
    ):
        monkeypatch.setattr(limit, PAGE_BYTES, raising=False)
    return disk


@pytest.fixture(autouse=True)
async def backlog(api: Api, disk: Disk) -> None:
    jobs = [{"name": "t", "payload": payload_of(n), "max_retries": 0} for n in range(1, JOBS + 1)]
    assert (await api("POST", "/v1/jobs/batch", jobs)).status < 300
    disk.spill()


async def listed_ids(api: Api, disk: Disk, path: str) -> list[int]:
    """Follows all pages, and checks what each of them reads."""
    ids, cursor = list[int](), ""
    while cursor is not None:
        disk.read_bytes = 0
        page = await api.get(f"{path}?limit=500&cursor={cursor}")
        assert 0 < disk.read_bytes <= READ_BYTES_MAX
        assert all(job["payload"] == payload_of(job["job_id"]) for job in page["items"])
        ids += [int(job["job_id"]) for job in page["items"]]
        cursor = page["next_cursor"]
    return ids


async def test_a_list_of_jobs_reads_one_page(api: Api, disk: Disk) -> None:
    assert await listed_ids(api, disk, "/v1/jobs") == [*range(JOBS, 0, -1)]


@pytest.mark.parametrize("path", ["/v1/dlq", "/v1/jobs"])
async def test_a_list_of_dead_letters_reads_one_page(api: Api, disk: Disk, path: str) -> None:
    worker = await api.worker()
    errors = [AttemptError(job.job_id, 1, "E", "no good") for job in await worker.take()]
    await api.node.registry.fail(worker.id, errors)
    await api.node.parts.history.flushed(api.node.raft.applied_index)
    disk.spill()
    assert await listed_ids(api, disk, path) == [*range(JOBS, 0, -1)]


@pytest.mark.parametrize("is_written", [False, True])
async def test_the_history_returns_rows_up_to_a_size(api: Api, is_written: bool) -> None:
    history = api.node.parts.history
    await api("POST", "/v1/jobs/cancel", {"ids": [str(n) for n in range(2, JOBS)]})
    if is_written:
        await history.flushed(api.node.raft.applied_index)
    rows = await history.list(limit=500, bytes_max=PAGE_BYTES)
    assert [row.job_id for row in rows] == [*range(JOBS - 1, JOBS - 6, -1)]
    previews = await api.get("/v1/jobs?limit=500&preview=20")
    assert [int(job["job_id"]) for job in previews["items"]] == [*range(JOBS, 0, -1)]
    assert {job["payload"] for job in previews["items"]} == {'"' + "x" * 19 + " ..."}


async def test_a_lagging_history_keeps_the_jobs_whose_payloads_are_on_disk(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    history, jobs = api.node.parts.history, api.node.raft.state.tables.jobs
    monkeypatch.setattr("cluster.history.background_writer.BUFFER_BYTES_MAX", PAGE_BYTES)
    history._is_behind = True
    for job in map(jobs.get, range(1, JOBS + 1)):
        history.add(100 + job.id, [Finished(replace(job, state=CANCELLED), 1)])
    assert all(map(history.get, range(1, JOBS + 1)))


async def test_the_runs_of_a_schedule_are_read_in_parts(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts, read = list[int](), views.schedule_runs

    def counted(*arguments: Any) -> list[views.JobView]:
        counts.append(len(runs := read(*arguments)))
        return runs

    await trigger_runs(api, 10)
    monkeypatch.setattr(views, "schedule_runs", counted)
    monkeypatch.setattr("cluster.services.schedules.run_history.RUNS_AT_ONCE", 3, raising=False)
    first = await api.get("/v1/schedules/s/runs")
    second = await api.get(f"/v1/schedules/s/runs?limit=3&cursor={first['next_cursor']}")
    ids = [int(run["job_id"]) for run in first["items"] + second["items"]]
    assert ids == [*range(JOBS + 10, JOBS + 3, -1)]
    timeline = await api.get("/v1/schedules/s/timeline")
    assert all(f"'{JOBS + n}'" in str(timeline) for n in range(1, 11))
    assert max(counts) == 3


async def trigger_runs(api: Api, count: int) -> list[str]:
    plan = {"name": "t", "schedule": "0 0 29 2 *", "payload": payload_of(0), "overlap": "allow_all"}
    assert (await api("PUT", "/v1/schedules/s", plan)).status < 300
    for _ in range(count):
        assert (await api("POST", "/v1/schedules/s/trigger", {})).status < 300
    return [str(JOBS + number) for number in range(1, count + 1)]


async def test_a_list_of_dates_reads_no_payloads_of_waiting_runs(api: Api, disk: Disk) -> None:
    job_ids = await trigger_runs(api, 10)
    disk.spill()
    dates = await api.get("/v1/schedules/s/dates")
    assert dates["items"][0]["job_id"] == job_ids[-1]
    assert disk.read_bytes == 0


@pytest.mark.parametrize("is_written", [False, True])
async def test_the_history_lists_runs_by_date_without_payloads(api: Api, is_written: bool) -> None:
    history, job_ids = api.node.parts.history, await trigger_runs(api, 10)
    await api("POST", "/v1/jobs/cancel", {"ids": job_ids})
    if is_written:
        await history.flushed(api.node.raft.applied_index)
    rows = await history.runs_by_date("s", 0, 1 << 62, 100)
    assert [str(row.job_id) for row in rows] == job_ids[::-1]
    assert not any(map(row_bytes, rows))


async def bury_documents(api: Api, last_payload: object) -> list[str]:
    """Creates dead letters with different large payloads, and a last one with `last_payload`."""
    payloads = [*({"text": payload_of(number)} for number in range(20)), last_payload]
    jobs = [{"name": "document", "payload": each, "max_retries": 0} for each in payloads]
    assert (await api("POST", "/v1/jobs/batch", jobs)).status < 300
    worker = await api.worker(tasks=["document"])
    errors = [AttemptError(job.job_id, 1, "E", "no good") for job in await worker.take()]
    await api.node.registry.fail(worker.id, errors)
    return [str(JOBS + number) for number in range(1, len(payloads) + 1)]


async def test_a_replay_holds_only_a_part_of_the_merged_payloads(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    held, counts, merge = set[int](), list[int](), replay_payload_patch.merged_payload

    class Counted(bytes):
        def __del__(self) -> None:
            held.remove(id(self))

    def counted(*arguments: Any) -> bytes:
        text = Counted(merge(*arguments))
        held.add(id(text))
        counts.append(len(held))
        return text

    def with_plain_payload(services: Any, command: Any) -> Any:
        changes = replace(command.changes, payload=bytes(command.changes.payload))
        return propose(services, replace(command, changes=changes))

    monkeypatch.setattr(replay_payload_patch, "merged_payload", counted)
    monkeypatch.setattr(replay_payload_patch, "propose", with_plain_payload)
    job_ids = await bury_documents(api, {"text": payload_of(20)})
    answer = await api("POST", "/v1/dlq/replay", {"ids": job_ids, "payload_merge": {"a": 1}})
    assert answer.json["count"] == len(job_ids)
    assert max(counts) * PAYLOAD_BYTES <= 3 * PAGE_BYTES
    for number, job_id in enumerate(job_ids):
        job = await api.get(f"/v1/jobs/{job_id}")
        assert job["payload"] == {"text": payload_of(number), "a": 1}


async def test_a_replay_checks_its_last_part_before_it_applies_the_first(api: Api) -> None:
    job_ids = await bury_documents(api, "no object")
    answer = await api("POST", "/v1/dlq/replay", {"ids": job_ids, "payload_merge": {"a": 1}})
    assert (answer.status, answer.pointer) == (422, "/payload_merge")
    assert (await api.get("/v1/dlq/groups"))["count"] == len(job_ids)


async def register(api: Api) -> str:
    return "/v1/workers/" + (await api("POST", "/v1/workers", WORKER)).json["worker_id"]


async def poll(api: Api, worker: str) -> list[dict[str, Any]]:
    return (await api("POST", f"{worker}/poll", {"max": JOBS, "wait": 1})).json["jobs"]


async def stay_busy(api: Api, worker: str, jobs: list[dict[str, Any]]) -> None:
    """Sends heartbeats for more than one TTL, without polling."""
    running = [{"job_id": job["job_id"], "attempt": job["attempt"]} for job in jobs]
    for _ in range(5):
        await api("POST", f"{worker}/heartbeat", {"running": running})
        api.node.wall.advance(HEARTBEAT_MS)


async def test_a_worker_polls_large_jobs_in_parts(api: Api) -> None:
    worker, jobs = await register(api), list[dict[str, Any]]()
    while part := await poll(api, worker):
        assert len(part) * PAYLOAD_BYTES <= PAGE_BYTES
        jobs += part
    expected = [(str(n), 1, payload_of(n)) for n in range(1, JOBS + 1)]
    assert [(job["job_id"], job["attempt"], job["payload"]) for job in jobs] == expected


async def test_the_jobs_that_a_poll_left_behind_return_if_the_worker_stays_busy(api: Api) -> None:
    worker = await register(api)
    await stay_busy(api, worker, await poll(api, worker))
    assert (await api.get("/v1/jobs/1"))["status"] == "running"
    assert (await api.get(f"/v1/jobs/{JOBS}"))["status"] == "pending"


async def test_a_slow_worker_does_not_leave_the_same_jobs_behind_at_every_poll(api: Api) -> None:
    """A job fails if it is released too often in a row."""
    worker, attempts = await register(api), list[int]()
    while part := await poll(api, worker):
        await stay_busy(api, worker, part)
        for job in part:
            await api("PUT", f"/v1/jobs/{job['job_id']}/complete", {"attempt": job["attempt"]})
            attempts.append(job["attempt"])
    assert len(attempts) == JOBS
    assert max(attempts) <= 4


async def test_the_jobs_that_a_poll_left_behind_return_if_the_worker_idles(api: Api) -> None:
    worker = await register(api)
    assert len(await poll(api, worker)) < JOBS
    for _ in range(5):
        await api("POST", f"{worker}/heartbeat", {"running": []})
        api.node.wall.advance(HEARTBEAT_MS)
    assert (await api.get(f"/v1/jobs/{JOBS}"))["status"] == "pending"


async def test_the_jobs_that_a_poll_left_behind_return_if_the_worker_drains(api: Api) -> None:
    worker = await register(api)
    jobs = await poll(api, worker)
    await api("POST", f"{worker}/drain")
    await stay_busy(api, worker, jobs)
    assert (await api.get(f"/v1/jobs/{JOBS}"))["status"] == "pending"


async def test_the_jobs_that_a_poll_left_behind_return_if_the_worker_leaves(api: Api) -> None:
    worker = await register(api)
    assert len(await poll(api, worker)) < JOBS
    await api("DELETE", worker)
    assert (await api.get(f"/v1/jobs/{JOBS}"))["status"] == "pending"


async def test_the_search_for_references_reads_in_parts(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes, search = list[int](), assignment_delivery.may_have_references

    def counted(payloads: list[bytes]) -> bool:
        sizes.append(sum(map(len, payloads)))
        return search(payloads)

    monkeypatch.setattr(assignment_delivery, "may_have_references", counted)
    await poll(api, await register(api))
    assert 0 < max(sizes) <= PAGE_BYTES


@pytest.fixture
def read_per_frame(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    read_per_frame, send = list[int](), web.WebSocketResponse.send_bytes

    async def counted(socket: web.WebSocketResponse, frame: bytes) -> None:
        read_per_frame.append(disk.read_bytes)
        disk.read_bytes = 0
        await send(socket, frame)

    monkeypatch.setattr(web.WebSocketResponse, "send_bytes", counted)
    return read_per_frame


@pytest.mark.parametrize("speaks", [[], ["columns"]])
async def test_the_stream_reads_a_payload_when_it_sends_it(
    api: Api, read_per_frame: list[int], speaks: list[str]
) -> None:
    async with linked(api) as link:
        await link.register(slots=JOBS, speaks=[*speaks, "secrets", "stored"])
        await link.send("credit", JOBS)
        rows = list[Any]()
        while len(rows) < JOBS:
            frame = await link.next()
            assert 0 < max(read_per_frame) <= PAGE_BYTES
            rows += frame[1]
    expected = [(n, f'"{payload_of(n)}"'.encode()) for n in range(1, JOBS + 1)]
    assert [(row[0], row[4]) for row in rows] == expected


async def leave_checkpoints(api: Api, disk: Disk, count: int) -> list[bytes]:
    """Adds small jobs of the task `resume`, whose large checkpoints are on disk."""
    await api("POST", "/v1/jobs/batch", [{"name": "resume"}] * count)
    worker = await api.worker(slots=count, tasks=["resume"])
    ids = [job.job_id for job in await worker.take()]
    saved = {job_id: f'"{payload_of(job_id)}"'.encode() for job_id in ids}
    await api.node.registry.checkpoint(worker.id, [(each, 1, saved[each]) for each in ids])
    await api.node.registry.release(worker.id, ids, [1] * count)
    await api.node.registry.leave(worker.id)
    disk.spill()
    return [*saved.values()]


@pytest.mark.parametrize("count", [1, 10])
async def test_the_stream_reads_a_checkpoint_when_it_sends_it(
    api: Api, disk: Disk, read_per_frame: list[int], count: int
) -> None:
    saved = await leave_checkpoints(api, disk, count)
    async with linked(api) as link:
        await link.register(slots=count, tasks=["resume"], speaks=["secrets", "stored"])
        await link.send("credit", count)
        rows = list[Any]()
        while len(rows) < count:
            rows += (await link.next())[1]
    assert 0 < max(read_per_frame) <= PAGE_BYTES
    assert [row[9] for row in rows] == saved


async def test_a_poll_reads_only_the_checkpoints_that_it_returns(api: Api, disk: Disk) -> None:
    await leave_checkpoints(api, disk, 10)
    worker = await api("POST", "/v1/workers", WORKER | {"tasks": ["resume"]})
    jobs = await poll(api, "/v1/workers/" + worker.json["worker_id"])
    assert 0 < disk.read_bytes <= PAGE_BYTES
    assert [job["checkpoint"] for job in jobs] == [payload_of(JOBS + n) for n in range(1, 5)]

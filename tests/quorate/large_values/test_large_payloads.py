"""Tests that large payloads pass through an external store, and are deleted with their jobs."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import nullcontext
from datetime import datetime
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import fsspec
import pytest
from aiohttp import web
from fsspec.implementations.memory import MemoryFileSystem
from observed_nodes import ObservedNode

from quorate import (
    Client,
    Conflict,
    Context,
    EndedJob,
    JobRequest,
    PayloadTooLarge,
    QuorateError,
    Scheduler,
    Worker,
)
from quorate.cli import main
from quorate.clients.job_request_builder import job_request
from quorate.clients.large_outputs import parse_file_name
from quorate.node import Node, Settings
from quorate.testing import free_port
from quorate.worker import large_file_garbage_collection as store_sweep
from quorate.worker.large_file_garbage_collection import StoreSweeper, SweepResult

MIB = 1 << 20
LONG = "é" * MIB
OUTPUT = {"$output": "a"}


@pytest.fixture(autouse=True)
def no_sweep_by_chance(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker's first sweep comes at a random time, and would take the lock from a test's own."""
    monkeypatch.setattr(store_sweep, "FIRST_SECONDS", 1e12)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    addresses = {"http": f"127.0.0.1:{free_port()}", "listen": f"127.0.0.1:{free_port()}"}
    async with Node(Settings(**addresses, data=tmp_path / "data", fsync=False)) as node:
        await node.ready()
        yield node


@pytest.fixture
def app(node: Node, tmp_path: Path) -> Scheduler:
    address = f"file://{tmp_path}/store"
    return Scheduler(
        f"http://{node.settings.http}", name="shop", retry_seconds=10, large_outputs=address
    )


def files(folder: Path) -> set[str]:
    return {path.name for path in (folder / "store").iterdir()}


async def forget(node: Node) -> None:
    """Prunes all finished jobs from the history, as if their retention time had passed."""
    await node.history.flushed(node.raft.applied_index)
    node.history._writer_store.prune(1 << 60, 1_000)


async def sweep(app: Scheduler) -> SweepResult:
    """Sweeps, and releases the lock so that the next sweep is due at once."""
    sweeper = StoreSweeper(app.client.transport, app.client.large_outputs)
    try:
        return await sweeper.sweep()
    finally:
        if sweeper._owner:
            await app.client.locks.release(sweeper._lock_name, sweeper._owner)


@pytest.mark.real
async def test_every_way_to_submit_takes_a_large_payload(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    @app.task()
    async def size(text: str, more: int = 0) -> int:
        return len(text) + more

    @app.task()
    def join(lines: list[dict[str, str]]) -> int:
        return sum(len(line["text"]) for line in lines)

    @app.task()
    async def told(text: str, job: EndedJob) -> list[int]:
        return [len(text), job.output]

    @app.task()
    async def calls(ctx: Context) -> int:
        await ctx.run("first", str)
        return await ctx.call("size", size, LONG, more=1)

    flow = app.workflow("flow")

    @flow.task()
    async def begin(text: str) -> str:
        return text[:7]

    @flow.task(after=[begin])
    async def end(begin: str) -> str:
        return begin

    async with Worker(app, slots=4):
        job = await size.submit(LONG, more=5)
        assert await job.result(60) == MIB + 5
        payload = (await job.job()).payload
        assert payload["more"] == 5  # Small arguments stay readable in the job.
        assert payload["text"]["bytes"] == 2 * MIB + 2
        lines = [{"text": "x" * 90}] * 5_000
        jobs = await join.submit_many([lines, lines[:1], lines])
        assert [await each.result(60) for each in jobs] == [450_000, 90, 450_000]
        assert (await jobs[1].job()).payload == lines[:1]
        by_hand: Any = {"text": LONG}
        job = await app.client.submit_request(JobRequest(name="size", payload=by_hand))
        assert await job.result(60) == MIB
        assert await asyncio.to_thread(lambda: size.submit_sync(LONG).result(60)) == MIB
        first = await size.submit("abc", on_success=told.job(LONG))
        await first.wait(60)
        last = app.handle(str(int(first.id) + 1))
        assert await last.result(60) == [MIB, 3]
        assert await (await calls.submit()).result(60) == MIB + 1
        assert await (await flow.submit(LONG)).result(60) == LONG[:7]
        steps = [
            {"id": "a", "name": "size", "payload": LONG},
            {"id": "b", "name": "size", "after": ["a"], "payload": {"text": LONG, "more": OUTPUT}},
        ]
        view = await app.client.workflows.submit("sizes", steps)
        view = await app.client.workflows.get(view.id, wait=60)
        assert view.step("b").output == 2 * MIB
        monkeypatch.setenv("QUORATE_LARGE_OUTPUTS", app.client.large_outputs.address)
        payload = json.dumps({"text": LONG})
        asked = ["submit", "size", "--payload", payload, "--wait", "--nodes", *app.nodes]
        assert await asyncio.to_thread(main, asked) == 0
        assert str(MIB) in capsys.readouterr().out
    await app.close()


async def test_without_a_store_a_large_payload_is_refused_with_a_hint(
    app: Scheduler, tmp_path: Path
) -> None:
    async with Client(app.nodes) as client:
        with pytest.raises(PayloadTooLarge, match="set QUORATE_LARGE_OUTPUTS"):
            await client.submit("t", LONG)
    with pytest.raises(
        PayloadTooLarge, match="put its address in the payload"
    ):  # Schedules cannot use the store.
        await app.client.schedules.create("t", every=60, payload=LONG)
    # A secret reference inside a stored file would never be resolved.
    with pytest.raises(PayloadTooLarge):
        await app.submit("t", {"text": LONG + "secret://stripe"})
    assert not (tmp_path / "store").exists()
    await app.close()


@pytest.mark.real
async def test_files_are_deleted_once_nothing_refers_to_them(
    node: Node, app: Scheduler, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @app.task()
    async def double(text: str) -> str:
        return 2 * text

    outputs = app.client.large_outputs
    async with Worker(app, slots=4):
        job = await double.submit(LONG)
        assert await job.result(60) == 2 * LONG
    mark = (await app.client._large_payloads._store_info()).view.mark
    later = await double.submit(LONG, delay="30d")  # Its `.used` marker is deleted below.
    clone = await double.submit_whole((await later.job()).payload, {"delay": "30d"})
    passed_on = await double.submit_whole((await job.job()).output, {"delay": "30d"})
    for name in files(tmp_path):
        if name.endswith(".used") and not name.startswith(f"{job.id}-"):
            (tmp_path / "store" / name).unlink()
    outputs.put(int(job.id), 9, b"1", mark)  # Its worker was killed before reporting.
    outputs.put_payload(10**12, b"1", mark)  # is about to be submitted
    kept = {
        json.loads(reference)["$stored"].rpartition("/")[2]
        for reference in (
            outputs.put(int(job.id), 9, b"1"),  # by an earlier release
            outputs.put(int(job.id), 9, b"1", "ab" * 8),  # by another cluster
        )
    }
    (tmp_path / "store" / "notes.txt").touch()
    before = files(tmp_path)
    assert await sweep(app) == SweepResult(0, 0)
    await forget(node)
    assert (await sweep(app)).left == 0
    left = files(tmp_path)
    assert len(before - left) == 3  # The first payload, its marker, and the unreported attempt.
    assert kept | {"notes.txt"} < left
    for each in (later, clone, passed_on):
        await each.cancel()
    await forget(node)
    await sweep(app)
    assert len(files(tmp_path) - kept) == 3
    monkeypatch.setattr(store_sweep, "UNCLAIMED_SECONDS", -(10**13))
    await sweep(app)
    assert files(tmp_path) == kept | {"notes.txt"}
    await app.close()


class Bucket(MemoryFileSystem):  # type: ignore[misc]
    """Lists as S3 does, two files at a time."""

    protocol = "paged"
    cachable = False
    is_closed = False

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return "/" + path.removeprefix("paged://").strip("/")

    def split_path(self, path: str) -> tuple[str, str, None]:
        bucket, _, key = path.strip("/").partition("/")
        return bucket, key, None

    def call_s3(self, method: str, **asked: str) -> dict[str, Any]:
        assert (method, asked["Delimiter"]) == ("list_objects_v2", "/")
        begins = f"/{asked['Bucket']}/{asked['Prefix']}"
        keys = [key.removeprefix(f"/{asked['Bucket']}/") for key in sorted(self.store)]
        keys = [key for key in keys if f"/{asked['Bucket']}/{key}".startswith(begins)]
        start = int(asked.get("ContinuationToken", 0))
        page = {"Contents": [{"Key": key} for key in keys[start : start + 2]]}
        if start + 2 >= len(keys):
            return {**page, "IsTruncated": False}
        return {**page, "IsTruncated": True, "NextContinuationToken": str(start + 2)}

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        if isinstance(path, list):
            raise NotImplementedError
        super().rm(path, recursive, maxdepth)

    def rm_file(self, path: str) -> None:
        if self.is_closed:
            raise PermissionError("this key may not remove")
        super().rm_file(path)


@pytest.mark.real
async def test_files_that_cannot_be_removed_are_removed_by_the_next_sweep(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Bucket, "store", {})
    fsspec.register_implementation("paged", Bucket, clobber=True)
    app = Scheduler(
        f"http://{node.settings.http}", name="shop", large_outputs="paged://bucket/outputs"
    )
    jobs = await app.submit_many([("t", f"{n}{LONG}") for n in range(3)])
    for job in jobs:
        await job.cancel()
    assert len(list(app.client.large_outputs.names())) == 6
    await forget(node)
    monkeypatch.setattr(Bucket, "is_closed", True)
    with pytest.raises(QuorateError, match=r"nothing can be removed .*: this key may not remove"):
        await sweep(app)
    monkeypatch.setattr(Bucket, "is_closed", False)
    assert await sweep(app) == SweepResult(6, 0)
    assert not list(app.client.large_outputs.names())
    await app.close()


async def test_only_the_largest_fields_of_a_payload_go_to_the_store(
    observed: ObservedNode, tmp_path: Path
) -> None:
    limit = observed.leader.parts.settings.payload_max_bytes
    large = {"small": 1, "medium": "m" * 5_000, "large": "x" * limit}
    async with Client(observed.urls, large_outputs=f"file://{tmp_path}/store") as client:
        payloads = [large, "x" * (limit - 2), "x" * (limit - 1)]
        jobs = await client.submit_many([job_request("t", each, {}) for each in payloads])
        fields, fitting, whole = (observed.job(job.id)["payload"] for job in jobs)
        assert [name for name in large if fields[name] != large[name]] == ["large"]
        assert (fitting, whole["bytes"]) == (payloads[1], limit + 1)
        assert await client.large_outputs.load([fields, whole]) == [large, payloads[2]]
        marks = sorted(name.partition("-")[0] for name in files(tmp_path) if name.endswith(".used"))
        assert marks == [jobs[0].id, jobs[2].id]
        await client.submit("t", on_failure=job_request("told", large, {}))
        steps = [{"id": "a", "workflow": [{"id": "b", "name": "t", "payload": large}]}]
        await client.workflows.submit("nested", steps)
    assert all(len(request.body) < limit for request in observed.writes[1:])


@pytest.mark.parametrize("is_complete", [True, False])
async def test_a_sweep_removes_only_files_that_the_cluster_has_given_up(
    observed: ObservedNode, tmp_path: Path, is_complete: bool
) -> None:
    async def forgotten_jobs(request: web.Request) -> web.Response:
        return web.json_response({"forgotten": ["1", "3", "4"], "complete": is_complete})

    async def used_files(request: web.Request) -> web.Response:
        asked.extend((await request.json())["files"])
        return web.json_response({"used": [parse_file_name(names["in use"]).file_id]})

    asked: list[str] = []
    observed.scripted = {"/v1/store/jobs": forgotten_jobs, "/v1/store/files": used_files}
    async with Client(observed.urls, large_outputs=f"file://{tmp_path}/store") as client:
        outputs, view = client.large_outputs, await client.transport.json("GET", "/v1/store")
        now_s, mark = int(datetime.fromisoformat(view["now"]).timestamp()), view["mark"]
        references = {
            "forgotten": outputs.put(1, 1, b"1", mark),
            "known": outputs.put(2, 1, b"2", mark),
            "in use": outputs.put(3, 1, b"3", mark),
            "passed on": outputs.put(4, 1, b"4", mark),
            "of another cluster": outputs.put(1, 1, b"5", "ab" * 8),
            "never submitted": outputs.put_payload(now_s - 86_401, b"6", mark),
            "being submitted": outputs.put_payload(now_s - 86_399, b"7", mark),
        }
        outputs.mark_used(2, references["passed on"])
        names = {
            role: json.loads(reference)["$stored"].rpartition("/")[2]
            for role, reference in references.items()
        }
        with nullcontext() if is_complete else pytest.raises(QuorateError, match="still fetching"):
            assert await StoreSweeper(client.transport, outputs).sweep() == SweepResult(2, 0)
        with pytest.raises(Conflict, match="another worker"):
            await StoreSweeper(client.transport, outputs).sweep()
    removed = [role for role, name in names.items() if name not in files(tmp_path)]
    assert removed == (["forgotten", "never submitted"] if is_complete else [])
    assert parse_file_name(names["of another cluster"]).file_id in asked


async def test_the_index_is_never_closed_during_a_query(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_sweep, "run_in_thread", AsyncMock(side_effect=lambda work: work()))
    index = store_sweep.StoreIndex("")
    holds_lock = [await index.in_thread(index._lock.locked)]
    index._db.close()
    index._db = Mock(close=lambda: holds_lock.append(index._lock.locked()))
    index.close()
    assert holds_lock == [True, True]

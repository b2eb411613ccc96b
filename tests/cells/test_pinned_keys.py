"""An API key that ends with `@cell` takes the fast path, and gets the plain path's answers."""

from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aiohttp
import pytest

from cluster.api.fast_connections.fast_connection_acceptor import Acceptor
from cluster.api.fast_connections.fast_result_waits import JobLongPolls
from quorate import Client
from quorate.wire.cluster import CELL_HEADER, TENANT_HEADER
from tests.cells.cell_rig import ADMIN, Answer, Cells, running_cells, until

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")

JOB = {"name": "ship"}
BODIES = (
    JOB,
    JOB | {"queue": "red.mail"},
    JOB | {"queue": "blue.mail"},
    JOB | {"keys": {"customer": "ann"}},
    JOB | {"keys": {"red.customer": "ann"}},
    JOB | {"keys": {"blue.customer": "ann"}},
    JOB | {"locks": ["blue.smtp"]},
)


@pytest.fixture
def fast_requests(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Records the name of the method for each request that a fast path accepts."""
    accepted: list[str] = []

    def record(owner: type, name: str) -> None:
        original = getattr(owner, name)

        def recording(*arguments: Any) -> bool:
            is_accepted: bool = original(*arguments)
            if is_accepted:
                accepted.append(name)
            return is_accepted

        monkeypatch.setattr(owner, name, recording)

    record(Acceptor, "try_submit")
    record(JobLongPolls, "try_wait")
    return accepted


async def call(cells: Cells, *request: Any, **headers: str) -> Answer:
    """Uses a new connection, because a connection stays on the plain path after a refusal."""
    async with aiohttp.ClientSession() as session:
        with patch.object(cells, "session", session):
            return await cells.call(*request, **headers)


def outcome(answer: Answer) -> tuple[object, ...]:
    if answer.status >= 400:
        return answer.refusal
    return answer.status, answer.headers.get(CELL_HEADER), answer.json.get("queue")


async def test_the_sdk_submits_and_waits_on_the_fast_path(
    tmp_path: Path, fast_requests: list[str]
) -> None:
    async with running_cells(tmp_path, "eu-2", has_tls=False) as cells:
        async with Client(cells.url("eu-2"), key=f"{ADMIN}@eu-2") as client:
            job = await client.submit("ship", keys={"customer": "ann"})
        assert fast_requests == ["try_submit"]
        answer = await call(cells, "eu-2", "GET", f"/v1/jobs/{job.id}", None, f"{ADMIN}@eu-2")
        assert answer.json["status"] == "pending"
        assert fast_requests == ["try_submit", "try_wait"]


async def outcomes_of_all_requests(folder: Path, *, fast_paths: bool) -> dict[str, object]:
    folder.mkdir()
    async with AsyncExitStack() as stack:
        cells = Cells(folder, stack, has_tls=False, fast_paths=fast_paths)
        await cells.cluster("home")
        found: dict[str, object] = {}
        for suffix in ("@home", "@c2"):
            answer = await call(cells, "home", "POST", "/v1/jobs", JOB, ADMIN + suffix)
            found[f"without cells {suffix}"] = outcome(answer)
        await cells.add("c2")
        callers = {
            "admin": (ADMIN, {}),
            "red": (await cells.tenant("red", "c2"), {}),
            "blue": (await cells.tenant("blue", "home"), {}),
            "a job of red": (ADMIN, {TENANT_HEADER: "red"}),
            "a job of blue": (ADMIN, {TENANT_HEADER: "blue"}),
            "a wrong key": (ADMIN[:-1] + "b", {}),
        }
        job_ids = [
            (await cells.must(cell, "POST", "/v1/jobs", JOB, f"{ADMIN}@{cell}"))["job_id"]
            for cell in cells.nodes
        ]
        requests = [
            *(("POST", "/v1/jobs", body) for body in BODIES),
            *(("POST", "/v1/jobs/batch", [body, body]) for body in BODIES),
            *(("GET", f"/v1/jobs/{job_id}", None) for job_id in job_ids),
        ]
        for caller, (key, headers) in callers.items():
            for suffix in ("", "@", "@c2", "@home", "@c9", "@C2"):
                for request in requests if caller != "a wrong key" else requests[:1]:
                    answer = await call(cells, "c2", *request, key + suffix, **headers)
                    stored = [len(node.raft.state.tables.jobs) for node in cells.nodes.values()]
                    found[f"{caller}{suffix} {request}"] = outcome(answer), stored
        return found


async def test_both_paths_give_the_same_answers_and_store_the_same_jobs(
    tmp_path: Path, fast_requests: list[str]
) -> None:
    plain = await outcomes_of_all_requests(tmp_path / "plain", fast_paths=False)
    assert not fast_requests
    fast = await outcomes_of_all_requests(tmp_path / "fast", fast_paths=True)
    assert {*fast_requests} == {"try_submit", "try_wait"}
    for case, expected in plain.items():
        assert fast[case] == expected, case


@pytest.mark.real
async def test_an_unconfirmed_cell_neither_accepts_nor_shows_a_job(tmp_path: Path) -> None:
    async with running_cells(tmp_path, "c2", has_tls=False) as cells:
        key = f"{ADMIN}@c2"
        job_id = (await cells.must("c2", "POST", "/v1/jobs", JOB, key))["job_id"]
        backup = await cells.backup("c2")
        await cells.nodes["home"].stop()
        node = await cells.restore("c2", backup)
        await until(lambda: node.raft.state.first_id_after_restore)
        for request in (("POST", "/v1/jobs", JOB), ("GET", f"/v1/jobs/{job_id}", None)):
            assert (await call(cells, "c2", *request, key)).refusal == (503, "not_ready")


async def test_a_client_that_knows_two_cells_starts_while_home_is_down(tmp_path: Path) -> None:
    async with running_cells(tmp_path, "c2", has_tls=False) as cells:
        nodes = f"{cells.url('home')},{cells.url('c2')}"
        keys = [f"{ADMIN}@c2", await cells.tenant("red", "c2")]
        await cells.nodes["home"].stop()
        for key in keys:
            async with Client(nodes, key=key) as client:
                await client.submit("ship")
        assert len(cells.nodes["c2"].raft.state.tables.jobs) == 2

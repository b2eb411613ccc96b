"""A worker runs the built-in tasks `command` and `http` only if its owner has named them."""

import asyncio
from typing import Any

import pytest

from quorate import Client, Scheduler, Worker
from quorate.extend import WorkerDefaults
from quorate.testing import local_node

TASKS = ("command", "http")


def offered(worker: Worker) -> list[str]:
    workers = (worker, *worker.beside)
    return [name for name in TASKS if any(each.runs_built_in(name) for each in workers)]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, []),
        ({"built_in": ["command"]}, ["command"]),
        ({"http_to": "any"}, ["http"]),
        ({"built_in_queues": {"command": ["ops"]}}, ["command"]),
        ({"built_in": TASKS, "http_to": "public", "without": ["http"]}, ["command"]),
    ],
)
def test_options_turn_on_only_their_own_task(options: dict[str, Any], expected: list[str]) -> None:
    assert offered(Worker(**options)) == expected


def test_an_application_names_tasks_for_all_its_workers() -> None:
    app = Scheduler(name="shop")
    app.worker_defaults = WorkerDefaults(built_in=("http",))
    assert offered(Worker(app)) == ["http"]


@pytest.mark.parametrize("built_in", ["http", ["shell"], ["container"]])
def test_other_names_are_refused(built_in: Any) -> None:
    with pytest.raises(ValueError, match="built_in takes a list"):
        Worker(built_in=built_in)


@pytest.mark.parametrize("task", TASKS)
async def test_a_waiting_job_names_the_flag(task: str) -> None:
    async with local_node() as url, Client(url) as client, Worker(nodes=url) as worker:
        await worker.registered.wait()
        job = await client.submit(task, {})
        await asyncio.sleep(1)
        for path in (f"/v1/jobs/{job.id}/why", "/v1/problems"):
            assert f"--{task}" in str(await client.transport.json("GET", path))


@pytest.mark.real
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ((), ["simulate"]),
        (("--command", "--http-to", "public"), ["command", "http", "simulate"]),
        (("--command", "--http", "--no-command"), ["http", "simulate"]),
    ],
)
async def test_flags_turn_the_tasks_on(
    start_process: Any, observed: Any, flags: tuple[str, ...], expected: list[str]
) -> None:
    await start_process("import quorate\napp = quorate.Scheduler(name='shop')", *flags)
    assert [link.offer["tasks"] for link in observed.streams] == [expected]

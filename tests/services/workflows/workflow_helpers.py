"""Starts workflows and ends their steps over the API."""

import asyncio
from typing import Any

from api_fakes import Api, FakeWorker, until

from cluster.machine.stored.jobs import lifecycle

NAMES = (
    "t", "find", "left", "right", "command", "sum", "report", "shrink", "charge", "ship", "alert",
    "refund",
)  # fmt: skip


async def end(api: Api, name: str, **how: object) -> Any:
    """Waits for a job of task `name` to run, completes or fails it, and returns its payload."""
    live = api.node.raft.state.tables.jobs

    def running() -> list[int]:
        return [j for j, job in live.items() if job.spec_row.spec.name == name and job.state == 10]

    async with asyncio.timeout(5):
        await until(running)
    job_id = running()[0]
    assert live[job_id].state == lifecycle.RUNNING
    payload = (await api.get(f"/v1/jobs/{job_id}"))["payload"]
    verb = "fail" if "error" in how else "complete"
    assert (await api("PUT", f"/v1/jobs/{job_id}/{verb}", how)).status == 204
    return payload


async def begin(api: Api, *steps: dict[str, Any], **fields: Any) -> str:
    steps = tuple({"name": step["id"], "max_retries": 0, **step} for step in steps)
    answer = await api("POST", "/v1/workflows", {"name": "flow", "steps": steps, **fields})
    assert answer.status == 201, answer
    return str(answer.json["id"])


async def anybody(api: Api) -> FakeWorker:
    return await api.worker(tasks=NAMES)


def statuses(flow: Any) -> dict[str, str]:
    return {step["id"]: step["status"] for step in flow["steps"]}

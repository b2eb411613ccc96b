"""What the tests of erasures in a simulated cluster share."""

from typing import Any

from observed_nodes import ObservedCluster

from cluster.machine import invariants
from quorate import NonRetryable

ALICE = {"user": "alice"}


async def everything(cluster: ObservedCluster) -> str:
    """Returns the leader's state and all jobs."""
    invariants.check_invariants(cluster.leader.raft.state)
    jobs = await cluster.app.client.transport.json("GET", "/v1/jobs", params={"limit": 500})
    return f"{b''.join(cluster.leader.raft.dump())!r} {jobs}"


async def post(cluster: ObservedCluster, path: str, body: Any) -> Any:
    return await cluster.app.client.transport.json("POST", f"/v1/{path}", body)


async def start_with_echo(cluster: ObservedCluster) -> None:
    @cluster.app.task(name="echo")
    async def echo(text: str) -> str:
        if text.startswith("fail"):
            raise NonRetryable(text)
        return text

    await cluster.start_worker()


def two_steps(user: str, text: str) -> dict[str, Any]:
    first = {"id": "a", "name": "echo", "payload": text, "metadata": {"user": user}}
    second = {"id": "b", "name": "echo", "payload": {"$output": "a"}, "after": ["a"]}
    return {"name": "w", "steps": [first, second]}

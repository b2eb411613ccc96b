"""Checks that the job history of a real node is complete."""

import hashlib

import msgspec

from chaos.live.processes import LocalCluster, NodeChild

JOBS = 2_000
BATCH = 100
TEXT = "x" * 18_000
PAYLOAD = msgspec.Raw(f'"{TEXT}"'.encode())


async def is_complete(cluster: LocalCluster, node: NodeChild) -> bool:
    """Returns whether the node has caught up and has no gaps. It may not know of gaps earlier."""
    leader, asked = await cluster.leader(), await cluster.get("/v1/cluster", node)
    index = (await cluster.get("/v1/cluster", leader))["commit_index"]
    shown = await cluster.get("/v1/cluster/history", node)
    return bool(asked["applied_index"] >= index and shown["complete"])


async def digest_of(cluster: LocalCluster, node: NodeChild, ids: list[str]) -> str:
    """Returns a hash of all jobs that the node lists locally, which must be exactly `ids`."""
    found: list[dict[str, object]] = []
    cursor = ""
    while True:
        page = await cluster.get(f"/v1/jobs?limit=100&consistency=stale{cursor}", node)
        found += page["items"]
        if page["next_cursor"] is None:
            break
        cursor = f"&cursor={page['next_cursor']}"
    assert {item["job_id"] for item in found} == set(ids)
    assert len(found) == len(ids)
    return hashlib.sha256(msgspec.json.encode(found, order="sorted")).hexdigest()

"""Tests the account of memory and disk in the status, the metrics and the refusals."""

from __future__ import annotations

from cluster.machine.commands import CancelJobs
from cluster.vitals.budgets import MIB, DiskUse

BIG = [{"name": "t", "queue": "big", "payload": f"{n}" + "x" * 100_000} for n in range(30)]


async def test_a_refusal_and_the_status_name_what_holds_the_memory(api, node):
    await api("POST", "/v1/jobs/batch", BIG)
    await node.services.storage.measure()
    memory = node.services.vitals.memory
    memory.limit, memory.reserved = 100 * MIB, 10 * MIB
    memory.note(81 * MIB)
    refused = await api("POST", "/v1/jobs", BIG[0] | {"payload": 1})
    assert refused.code == "memory_full"
    status = await api.get("/v1/cluster")
    for text in (refused.json["detail"], *status["warnings"]):
        assert "10 are reserved" in text and "unfinished jobs: 2 MiB); start more workers" in text
    shown = status["storage"]["memory"]
    assert (sum(shown["kinds"].values()), shown["full_in_seconds"]) == (81 * MIB, 0)
    assert b'quorate_storage_fill_ratio{resource="memory"} 1.011' in node.services.metrics.render()


async def test_a_backlog_is_refused_while_its_snapshots_would_not_fit(api, node):
    await api("POST", "/v1/jobs/batch", BIG)
    await api.submit(queue="small")
    node.budgets.disk = DiskUse(volume=29 * MIB, free=29 * MIB)
    await node.services.storage.measure()
    refused = await api("POST", "/v1/jobs", BIG[0])
    assert refused.code == "disk_full" and "unfinished jobs: 15 MiB" in refused.json["detail"]
    await api.submit(queue="small")
    await node.services.proposer.propose(CancelJobs([*range(1, 31)]))
    await node.services.storage.measure()
    await api.submit(queue="big")


async def test_a_full_history_refuses_jobs_only_if_it_must_not_yield(api, node):
    node.budgets.disk = DiskUse(volume=2048 * MIB, free=48 * MIB, history=2000 * MIB)
    await node.services.storage.measure()
    await api.submit()
    node.budgets.history_yields = False
    await node.services.storage.measure()
    refused = await api("POST", "/v1/jobs", {"name": "t"})
    assert refused.code == "disk_full" and "(history: 2,000 MiB)" in refused.json["detail"]


async def test_a_volume_without_free_space_shows_as_full(api, node):
    node.budgets.disk = DiskUse(volume=2048 * MIB, history=2048 * MIB, reserve=300 * MIB)
    await node.services.storage.measure()
    assert (await api.get("/v1/cluster"))["storage"]["disk"]["fill_ratio"] == 1

"""Modelled on Dify: documents are indexed with a concurrency limit for each tenant.

A large import competes with a small tenant. A worker with wrong settings fails every job.
"""

import asyncio

import msgspec

from quorate import (
    NonRetryable,
)
from tests.compare.incidents import OPTIONS, provider
from tests.compare.program import application, effect, effects, scenario, set_flag, setting
from tests.compare.stage import Stage

app = application()
IS_BROKEN = setting("broken", False)


class Document(msgspec.Struct, frozen=True):
    tenant: str
    tokens: int = 10


@app.task(
    keys={"tenant": lambda document: document.tenant, "model": "embedding"},
    costs={"model": lambda document: document.tokens},
    **OPTIONS,
)
async def index(document: Document) -> None:
    if IS_BROKEN:
        raise KeyError("VECTOR_STORE")
    if document.tokens == 0:
        raise NonRetryable("the document is empty")
    await provider()
    await asyncio.sleep(1)
    effect(document.tenant)


POLICIES = {
    "concurrency": ["limits set tenant --concurrency 1"],
    "share": ["queues share default tenant"],
    "shared_rate": ["queues share default tenant", "limits set model --rate 10/s"],
    "sticky": ["queues share default tenant", "queues stick default tenant"],
}


@scenario(policy=list(POLICIES))
async def large_import(stage: Stage, policy: str) -> None:
    for command in POLICIES[policy]:
        await stage.command(command)
    await index.submit_many([Document("large")] * 50)
    await stage.start_worker(slots=2)
    for job in await index.submit_many([Document("small")] * 4):
        await job.wait(100)
    effect("small tenant served in the first half", len(effects()["large"]) < 25)
    await stage.settle()


@scenario(lists_jobs=False)
async def broken_worker(stage: Stage) -> None:
    await stage.start_worker()
    await stage.start_worker({"broken": True})
    await index.submit_many([Document("large")] * 80)
    await stage.settle()
    effect("most jobs failed", len(await stage.jobs(status="failed")) > 40)
    await stage.replace_workers()
    await stage.command("dlq replay --all")
    await stage.settle()


@scenario(workers=[1, 2], cause=["empty", "down"])
async def healthy_workers_after_failures(stage: Stage, workers: int, cause: str) -> None:
    for _ in range(workers):
        await stage.start_worker()
    set_flag(cause)
    tokens = 0 if cause == "empty" else 10
    await index.submit_many([Document("large", tokens)] * 30)
    await stage.settle()
    set_flag(cause, False)
    await index.submit_many([Document("small")] * 20 * workers)
    await asyncio.sleep(8)
    effect("indexed at full speed", len(effects().get("small", [])) == 20 * workers)
    await stage.settle()

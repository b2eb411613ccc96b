"""Modelled on Grafana OnCall: an alert pages one person after another until it is acknowledged.

The first step saves a snapshot of the chain. Version 2 has another chain and a shorter wait.
"""

import asyncio

from quorate import (
    Context,
)
from tests.compare.incidents import OPTIONS, provider, undergo
from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
VERSION = setting("version", 1)


async def load_chain() -> tuple[str, ...]:
    return ("ann", "ben", "eve") if VERSION == 1 else ("zoe",)


async def page(person: str, channel: str, title: str) -> None:
    if (person, channel) == ("ben", "phone"):
        await provider()
    effect(channel, person, title)


@app.task(**OPTIONS)
async def escalate(alert: int, title: str, ctx: Context) -> str | None:
    for person in await ctx.run("chain", load_chain):
        await asyncio.gather(
            ctx.run(("chat", person), page, person, "chat", title),
            ctx.run(("phone", person), page, person, "phone", title),
        )
        if await ctx.event(("wait", person), f"seen:{alert}", timeout=12 / VERSION):
            return person
    return None


@scenario(
    incident=["automatic_retry", "hotfix_and_retry", "dlq_merge", "deploy", "killed_node"],
)
async def nobody_answers(stage: Stage, incident: str) -> None:
    job = await escalate.submit(1, "disk full")
    await undergo(stage, incident, job.id, title="disk full on db1")


@scenario(after_s=[2, 20], kill=[False, True])
async def acknowledged_without_workers(stage: Stage, after_s: int, kill: bool) -> None:
    await escalate.submit(1, "disk full")
    await stage.start_worker()
    await asyncio.sleep(2)
    await stage.stop_workers(kill=kill)
    await asyncio.sleep(after_s)
    await app.client.events.send("seen:1", {"by": "ann"})
    await stage.start_worker()
    await stage.settle()

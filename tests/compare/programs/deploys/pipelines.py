"""A pipeline ships hotfixes, rollbacks and harmless changes of types."""

import asyncio
from datetime import date
from enum import IntEnum

from pydantic import BaseModel, field_serializer

from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
CHANGE = setting("changed", "")
FEATURE = {"changed": "task"}

SPEEDS = {"SLOW": 10, "FAST": 20}
if CHANGE == "member":
    SPEEDS = {"SLOW": 10, "NORMAL": 15, "FAST": 20}
Speed = IntEnum("Speed", SPEEDS)


class Receipt(BaseModel):
    day: date

    if CHANGE == "serializer":

        @field_serializer("day")
        def write_day(self, day):
            return day.isoformat()

    if CHANGE == "typed_serializer":

        @field_serializer("day")
        def write_day_as_text(self, day: date) -> str:
            return day.isoformat()


@app.task()
async def ship(speed: Speed) -> Receipt:
    effect("shipped", speed.name)
    return Receipt(day=date(2026, 1, 1))


if CHANGE == "task":

    @app.task()
    async def recommend(user: int) -> None: ...


async def start_first_release(stage: Stage) -> None:
    await stage.record_deploy("v1")
    await stage.start_worker(release="v1")


async def observe(stage: Stage) -> None:
    await stage.client.submit("ship", 20)
    await asyncio.sleep(40)
    await stage.command("problems", "--check")
    releases = (await stage.client.apps.get("shop")).releases
    effect("releases", [(each.name, each.state) for each in releases])


@scenario(change=["member", "serializer", "typed_serializer"])
async def same_json(stage: Stage, change: str) -> None:
    await start_first_release(stage)
    await stage.record_deploy("v2", {"changed": change})
    await observe(stage)


@scenario(canary=["running", "stopped", "retired"])
async def hotfix_beside_canary(stage: Stage, canary: str) -> None:
    """The hotfix lacks the canary's new task, which nothing calls yet."""
    await start_first_release(stage)
    arguments = stage.target, "--release", "v2"
    await stage.command("apps deploy --canary", *arguments, settings=FEATURE)
    worker = await stage.start_worker(FEATURE, release="v2")
    if canary == "stopped":
        await stage.stop_workers(worker)
    elif canary == "retired":
        await stage.command("apps retire", "shop", "v2")
    await stage.record_deploy("v3")
    await observe(stage)


@scenario(release=["v1", "v3"], workers=["restored", "kept"])
async def revert(stage: Stage, release: str, workers: str) -> None:
    """The code of v1 returns, under its own name or as a new release."""
    await start_first_release(stage)
    await stage.record_deploy("v2", FEATURE)
    await stage.replace_workers(FEATURE, release="v2")
    await stage.command("apps retire", "shop", "--wait", "2m")
    if workers == "restored":
        await stage.replace_workers(release="v1")
    await stage.record_deploy(release)
    await observe(stage)


@scenario()
async def hotfix_after_rollback(stage: Stage) -> None:
    """The worker of the withdrawn release is still running."""
    await start_first_release(stage)
    await stage.record_deploy("v2", FEATURE)
    await stage.replace_workers(FEATURE, release="v2")
    await stage.record_deploy("v1")
    await stage.record_deploy("v3")
    await stage.start_worker(release="v3")
    await observe(stage)

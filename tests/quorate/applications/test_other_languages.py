"""A named application shares its queue with a polling worker in another language."""

import asyncio
import json
from typing import Any

import pytest

from quorate import Context, Scheduler
from quorate.deploys.deploying import with_strict_findings
from quorate.deploys.plan import plan_deploy
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture


async def send(site: Site, method: str, path: str, body: Any = None) -> Any:
    response = await site.client.transport.request(method, path, json.dumps(body or {}).encode())
    return json.loads(response.body or "null")


async def register(site: Site) -> str:
    offer = {"tasks": ["resize"], "speaks": ["all_reports", "waking"]}
    return str((await send(site, "POST", "/v1/workers", offer))["worker_id"])


async def take(site: Site, worker_id: str) -> dict[str, Any]:
    (job,) = (await send(site, "POST", f"/v1/workers/{worker_id}/poll", {"wait": 5}))["jobs"]
    return dict(job)


def shop(site: Site) -> Scheduler:
    app = site.app()

    @app.task
    async def publish(width: int, ctx: Context) -> Any:
        return await ctx.call("thumbnail", "resize", {"width": width})

    @app.task
    async def price(words: int, cents: int = 2) -> int:
        return words * cents

    return app


async def findings(site: Site) -> list[str]:
    new = shop(site)
    plan = with_strict_findings(await plan_deploy(new, new.client, release="v2"))
    return [each.id for each in plan.findings]


@pytest.mark.usefixtures("quick_suspension")
@pytest.mark.parametrize("has_worker", [True, False])
async def test_python_calls_its_task_and_the_plan_has_no_objection(
    site: Site, has_worker: bool
) -> None:
    await site.start(app := shop(site), release="v1")
    job = await app.tasks["publish"].submit(64)
    await asyncio.sleep(2)  # The caller is suspended, and its child waits.
    worker_id = await register(site) if has_worker else ""
    assert await findings(site) == []
    child = await take(site, worker_id or await register(site))
    assert child["payload"] == {"width": 64}
    await send(site, "PUT", f"/v1/jobs/{child['job_id']}/complete", {"output": 2**60 + 1})
    assert await job.result(60) == 2**60 + 1


async def test_its_function_calls_python_and_is_no_subject_of_the_plan(site: Site) -> None:
    await site.start(shop(site), release="v1")
    worker_id = await register(site)
    await site.client.submit("resize")
    job = await take(site, worker_id)
    moves = [
        {"kind": "begin", "value": {"clean_up": False}},
        {
            "kind": "call",
            "name": "price",
            "wait": 1,
            "value": {"job": {"name": "price", "payload": {"words": 21}}},
        },
        {"kind": "sleep", "name": "nap", "seconds": 3600},
        {"kind": "leave", "seconds": 3600, "known": 1},
    ]
    for number, move in enumerate(moves, 1):
        move |= {"job_id": job["job_id"], "attempt": 1, "number": number}
    await send(site, "POST", "/v1/steps", {"moves": moves[:2]})
    news = await send(site, "POST", f"/v1/workers/{worker_id}/poll", {"max": 0, "wait": 5})
    assert news["woken"] == [{"job_id": job["job_id"], "attempt": 1}]
    (called,) = (await site.client.jobs.steps(job["job_id"]))[:1]
    assert called.result["output"] == 42
    answers = await send(site, "POST", "/v1/steps", {"moves": moves[2:]})
    assert [each.get("code") for each in answers["moves"]] == [None, None]
    assert await findings(site) == []


async def test_ten_calls_of_a_polling_python_worker_wait_for_no_heartbeat(site: Site) -> None:
    app = shop(site)

    @app.task
    async def ten(ctx: Context) -> int:
        return sum([await ctx.call(n, app.tasks["price"], n) for n in range(10)])

    await site.start(app, protocol="poll", slots=1)
    began = asyncio.get_running_loop().time()
    assert await (await ten.submit()).result(60) == 90
    assert asyncio.get_running_loop().time() - began < 1  # in virtual time

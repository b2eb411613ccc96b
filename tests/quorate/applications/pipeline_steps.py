"""The steps of a pipeline that plans, admits, rolls out and promotes a release."""

from collections.abc import Sequence
from typing import Any

from quorate import Client, Scheduler
from quorate.application.manifest import manifest_of
from quorate.deploys.plan import plan_deploy
from quorate.wire.applications import DeployRequest
from tests.quorate.application_site import Site
from tests.quorate.applications.contract_tasks import declare, taking


def code(site: Site, kind: Any, key: str | None = None) -> Scheduler:
    return declare(site.app(key=key), taking(kind)).app


async def findings(app: Scheduler) -> dict[str, str]:
    plan = await plan_deploy(app, app.client, release="next")
    return {each.id: each.severity for each in reversed(plan.findings)}


async def admit(client: Client, app: Scheduler, release: str) -> None:
    await client.apps._deploy("shop", DeployRequest(manifest_of(app, release), canary=True))


async def replace_workers(site: Site, release: str, *pools: Scheduler) -> None:
    old = [*site.workers]
    for pool in pools:
        await site.start(pool, release=release)
    for worker in old:
        await site.stop(worker)


async def roll_out(site: Site, release: str, *pools: Scheduler, accept: Sequence[str] = ()) -> None:
    await admit(site.client, pools[0], release)
    await replace_workers(site, release, *pools)
    await site.client.apps.promote("shop", release, accept=accept, timeout=0)

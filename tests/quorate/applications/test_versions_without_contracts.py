"""Deploys that follow a version of release 0.4.0, which has declared no contracts."""

import asyncio
from typing import Any

import pytest

from quorate.deploys.plan import plan_deploy
from tests.quorate.application_site import Site, site
from tests.quorate.applications.contract_tasks import (
    announce_by_days,
    by_batch,
    by_days,
    by_order,
    declare,
    deploy,
)

__all__ = ["site"]  # a fixture


async def test_unchanged_code_has_no_changes(site: Site) -> None:
    await announce_by_days(site)
    plan = await plan_deploy(declare(site.app(), by_days).app, site.client, release="v2")
    assert not plan.changes
    assert not plan.findings


@pytest.mark.parametrize("count", [1, 20])
async def test_an_argument_keeps_its_name(site: Site, count: int) -> None:
    await announce_by_days(site)
    jobs = await site.app("caller").submit_many([("work", 365)] * count)
    await deploy(declare(site.app(), by_days), "v2")
    new = declare(site.app(), by_batch)
    await deploy(new, "v3")
    await site.start(new.app, release="v3", slots=count)
    for job in jobs:
        assert await job.result(10) == by_batch(days=365)


async def test_a_declared_step_is_not_read_with_the_old_names(site: Site) -> None:
    await announce_by_days(site)
    new = declare(site.app(), by_batch)
    flow = new.app.workflow("purge")
    flow.add(new, payload=7)
    await deploy(new, "v2")
    await site.start(new.app, release="v2")
    assert await (await flow.submit()).result(10) == by_batch(batch=7)


async def test_a_renamed_parameter_is_reported_and_its_job_waits(site: Site) -> None:
    await announce_by_days(site)
    job = await site.client.submit("work", 365)
    new = declare(site.app(), by_order)
    plan = await plan_deploy(new.app, site.client, release="v2")
    assert [each.id for each in plan.findings] == ["arguments:work"]
    await deploy(new, "v2")
    await site.start(new.app, release="v2")
    await asyncio.sleep(5)
    assert await job.status() == "pending"


@pytest.mark.parametrize("function", [by_days, by_order])
async def test_a_restarted_release_is_needed_only_after_a_change(site: Site, function: Any) -> None:
    await announce_by_days(site)
    await site.client.submit("work", 365, delay=600)
    await site.start(declare(site.app(), by_days).app, release="v1")
    new = declare(site.app(), function)
    await deploy(new, "v2")
    await site.start(new.app, release="v2")
    old = (await site.client.apps.retire("shop")).releases[-1]
    assert old.can_stop == (function is by_days)

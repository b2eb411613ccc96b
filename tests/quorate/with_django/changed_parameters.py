"""A program that submits jobs of a Django project, changes the tasks, and runs the jobs."""

import asyncio
import os
from typing import Any

import django
from django.conf import settings

from quorate import Worker
from quorate.application.manifest import manifest_of
from quorate.deploys.plan import plan_deploy
from quorate.testing import local_node
from quorate.wire.applications import DeployRequest

BEFORE = """
def purge(days=30): return days
def ship(order, address): return "v1"
def notify(user, urgent=False): return "v1"
"""
AFTER = """
def purge(batch=500, days=30): return [batch, days]
def ship(order, address, carrier): return "v2"
def notify(user): return "v2"
"""
CALLS = {"purge": ([365], {}), "ship": ([7, "Main Street"], {}), "notify": ([1], {"urgent": True})}


def release(source: str, url: str) -> Any:
    """Declares each function as a task of Django."""
    from django import tasks

    from quorate.contrib.django import task_payloads_and_discovery

    module = globals()
    exec(source, module)
    for name in CALLS:
        module[name] = tasks.task(module[name])
    task_payloads_and_discovery.tasks.cache_clear()
    from quorate.contrib.django.worker_app import Project

    project = Project()
    project.use_nodes(url)
    return project


def submit() -> None:
    for name, (args, kwargs) in CALLS.items():
        globals()[name].enqueue(*args, **kwargs)


async def main() -> None:
    async with local_node() as url:
        os.environ["QUORATE_NODES"] = url
        options = {"application": "shop"}
        backend = {"BACKEND": "quorate.django.TaskBackend", "OPTIONS": options}
        settings.configure(TASKS={"default": backend})
        settings.SETTINGS_MODULE = __name__
        django.setup()
        old = release(BEFORE, url)
        client = old.client
        await client.apps._deploy("shop", DeployRequest(manifest_of(old, "v1")))
        await asyncio.to_thread(submit)
        new = release(AFTER, url)
        plan = await plan_deploy(new, client, release="v2")
        names = {each.name for each in plan.affected}
        assert names == {"__main__.ship", "__main__.notify"}, plan.affected
        await client.apps._deploy("shop", DeployRequest(manifest_of(new, "v2")))
        await client.apps.retire("shop", "v1")
        async with Worker(new, release="v2"), Worker(old, release="v1"):
            for job in (await client.jobs.list()).items:
                result = await client.handle(job.id).result(30)
                assert result == ([500, 365] if job.name.endswith("purge") else "v1"), result
        await old.close()


if __name__ == "__main__":
    asyncio.run(main())

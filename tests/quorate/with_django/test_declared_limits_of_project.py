"""A Django project's tasks declare limits, and share the key limits of its Schedulers."""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.usefixtures("forked")

PROGRAM = """
import json
import django
from django.conf import settings
from quorate import Scheduler

backend = {"BACKEND": "quorate.django.TaskBackend", "OPTIONS": {"application": "shop"}}
settings.configure(TASKS={"default": backend})
settings.SETTINGS_MODULE = __name__
django.setup()

from quorate.application.manifest import manifest_of
from quorate.contrib.django import task_payloads_and_discovery
from quorate.contrib.django.worker_app import Project
from quorate.django import job_options

from django import tasks
limits = Scheduler(name="shop")
limits.limit("api", rate="5/s")
other = Scheduler(name="shop")

@other.task()
def native(): ...

@tasks.task
@job_options(concurrency=2, max_retries=1)
def send(): ...

@tasks.task
@job_options(keys={"api": "mail", "user": lambda user: user}, costs={"api": 2, "user": 3})
def notify(user): ...

task_payloads_and_discovery.tasks.cache_clear()
declared = manifest_of(Project(), None).tasks
print(json.dumps({name: json.loads(bytes(each.options)) for name, each in declared.items()}))
"""


@pytest.mark.real
def test_every_task_of_the_project_has_the_limits() -> None:
    pytest.importorskip("django")
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=100, check=False
    )
    assert result.returncode == 0, result.stderr
    options = json.loads(result.stdout)
    # A key limit applies to all tasks, so the manifest lists it once.
    limits = [limit for each in options.values() for limit in each.get("limits", ())]
    assert limits.count({"key": "api", "rate": "5/s"}) == 1
    assert options["__main__.send"]["limits"] == [{"concurrency": 2}]
    # Jobs from schedules and from HTTP get the keys that need no Python.
    assert options["__main__.notify"]["keys"] == {"api": "mail"}
    assert options["__main__.notify"]["costs"] == {"api": 2}
    # They also get the retries of an enqueued job.
    assert [options[f"__main__.{name}"]["max_retries"] for name in ("send", "notify")] == [1, 0]


ARGUMENT_KEYS = """
from quorate import Argument, TaskDefinitionError
from quorate.contrib.django.backend import TaskBackend

TaskBackend._submit = lambda self, request: print(request.keys) or "1"

@tasks.task
@job_options(keys={"account": Argument("account")})
def bill(account="main"): ...

@tasks.task
@job_options(keys={"account": Argument("acount")})
def refund(account): ...

task_payloads_and_discovery.tasks.cache_clear()
bill.enqueue()
try:
    refund.enqueue("main")
except TaskDefinitionError as error:
    print(error)
"""


@pytest.mark.real
def test_a_key_comes_from_a_default_and_a_misspelt_argument_is_refused() -> None:
    pytest.importorskip("django")
    command = [sys.executable, "-c", PROGRAM + ARGUMENT_KEYS]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 0, result.stderr
    keys, refusal = result.stdout.splitlines()[-2:]
    assert keys == "{'account': 'main'}"
    assert "no argument `acount`" in refusal


SCHEDULED = """
import asyncio
from quorate import Worker
from quorate.testing import local_node

@tasks.task(priority=50)
@job_options(locks=["billing"], timeout="6h", tags=["money"], metadata={"team": "a"})
def bill(): ...

async def main():
    task_payloads_and_discovery.tasks.cache_clear()
    project = Project()
    async with local_node() as url:
        project.use_nodes(url)
        async with Worker(project):
            client = project.client
            await (await project.submit("native")).result(60)  # The worker has registered.
            await client.schedules.create("__main__.bill", id="nightly", every="1d")
            async with project.lock("billing"):
                await client.schedules.trigger("nightly")
                await bill.aenqueue()
                await bill.using(priority=0).aenqueue()
                ids = [job.id async for job in client.jobs.iterate(name="__main__.bill")]
                for job_id in sorted(ids, key=int):
                    print(json.dumps(await client.transport.json("GET", f"/v1/jobs/{job_id}")))
            for job_id in ids:
                await client.handle(job_id).result(60)

asyncio.run(main())
"""


@pytest.mark.real
def test_a_scheduled_job_has_the_options_of_an_enqueued_job() -> None:
    pytest.importorskip("django")
    program = PROGRAM.replace('"shop"}', '"shop", "total_timeout": "9h"}') + SCHEDULED
    command = [sys.executable, "-c", program]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 0, result.stderr
    scheduled, enqueued, ordinary = map(json.loads, result.stdout.splitlines()[-3:])
    assert scheduled["reason"] == "locks"
    assert scheduled["metadata"]["team"] == "a"
    for name in ("timeout_seconds", "total_timeout_seconds", "tags", "priority", "max_retries"):
        assert scheduled[name] == enqueued[name], name
    assert ordinary["priority"] == 5 != enqueued["priority"]

"""The recipes of the guides have the effects that their pages describe.

`page_examples.py` only declares the tasks that need special workers, weeks of time or a web
framework. These tests run them, in virtual time or on the test kit.
"""

import ast
import asyncio
import inspect
import os
import re
import sqlite3
import subprocess
import sys
import textwrap
import time
from collections import Counter
from contextlib import closing
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

import quorate
from quorate.testing import eager, run_task, simulated
from quorate.testing.simulation.process_task_tracking import SimulatedProcess
from quorate.testing.simulation.worker import SimulatedWorker
from quorate.worker.worker_labels import resource_labels
from tests.docs.page_examples import AWAIT, ROOT, examples

GUIDES = ROOT / "docs" / "use"
DJANGO_SETTINGS = """
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "quorate.django", "orders"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
"""
DJANGO_TEST = """
from django.core.management import call_command
from quorate.extend import load_module
from quorate.testing import eager

def test_django():
    tasks = load_module("orders.tasks:app")[0]
    call_command("migrate")
    tasks.User.objects.create(username="ben", is_active=False)
    with eager(tasks.app, raises=True) as jobs:
        tasks.sign_up("ann")
        tasks.delete_inactive_users.submit_sync()
    assert jobs[0].output == "welcome, ann"
    assert [user.username for user in tasks.User.objects.all()] == ["ann"]

    from quorate.django import app as project
    assert "welcome" in project.tasks
    assert len(project.schedules) == 1
"""


def load(name: str) -> Any:
    """Returns a guide's declarations as a module, without the statements that need a cluster."""
    page = ModuleType("guide")
    vars(page).update(app=quorate.Scheduler(name="shop"), Context=quorate.Context, Any=Any)
    for example in examples(GUIDES / f"{name}.md"):
        if (example.module or "").startswith("test_"):
            continue
        for statement in example.tree().body:
            code = compile(ast.Module([statement], []), name, "exec", AWAIT, dont_inherit=True)
            if not code.co_flags & inspect.CO_COROUTINE:
                exec(code, vars(page))
    return page


def worker(world: Any, page: Any, zone: str = "eu", **resources: float) -> SimulatedWorker:
    made = SimulatedWorker(page.app, SimulatedProcess(zone), world.cluster.turns, 16)
    made.labels |= {"zone": zone, **resource_labels(resources)}
    return made


async def running_per_worker(page: Any) -> list[int]:
    await asyncio.sleep(5)
    jobs = page.app.client.jobs.iterate(status="running")
    return list(Counter([job.worker_id async for job in jobs]).values())


async def test_resources_and_labels_choose_the_worker() -> None:
    page = load("placement")
    async with (
        simulated(page.app) as world,
        worker(world, page, "eu", gpu=2),
        worker(world, page, "us", gpu=3),
    ):
        await page.app.submit_many([page.train.job() for _ in range(8)])
        assert await running_per_worker(page) == [4]


async def test_a_resource_of_one_keeps_jobs_apart() -> None:
    page = load("placement")
    async with (
        simulated(page.app) as world,
        worker(world, page, "eu", scanner=1),
        worker(world, page, "us", scanner=1),
    ):
        await page.app.submit_many([page.scan_disk.job() for _ in range(5)])
        assert await running_per_worker(page) == [1, 1]


async def test_a_stopped_job_continues_elsewhere(capsys: pytest.CaptureFixture[str]) -> None:
    page = load("placement")
    async with simulated(page.app) as world:
        async with worker(world, page) as first:
            await first.registered.wait()
            job = await page.render.submit(10, prefers={"zone": "eu"})
            await asyncio.sleep(4.5)
        await job.result()
        assert [each.attempt for each in world.jobs if each.id == job.id] == [2]
    assert capsys.readouterr().out.splitlines() == [f"rendered {frame}" for frame in range(10)]


async def test_a_long_job_writes_each_row_once_through_deploy_and_error(
    tmp_path: Path,
) -> None:
    failing_rows = {"user 20"}

    class SlowDatabase(sqlite3.Connection):
        def execute(self, *statement: Any) -> sqlite3.Cursor:
            time.sleep(0.5)
            if (name := statement[1][0]) in failing_rows:
                failing_rows.remove(name)
                raise ConnectionError
            return super().execute(*statement)

    page = ModuleType("guide")
    vars(page).update(app=quorate.Scheduler(name="shop"), Context=quorate.Context)
    for example in examples(GUIDES / "task-patterns.md"):
        if "sqlite3" in ast.unparse(example.tree()):
            exec(compile(example.tree(), "guide", "exec", dont_inherit=True), vars(page))
    names = [f"user {number}" for number in range(40)]
    with closing(sqlite3.connect(tmp_path / "ledger")) as ledger:
        ledger.execute("CREATE TABLE people (name)")
        page.sqlite3 = SimpleNamespace(connect=partial(sqlite3.connect, factory=SlowDatabase))
        async with simulated(page.app) as world:
            async with worker(world, page) as first:
                await first.registered.wait()
                path = str(tmp_path / "ledger")
                job = await page.import_names.submit(path, names, prefers={"zone": "eu"})
                await asyncio.sleep(2.2)
            ended = await job.wait()
        assert (ended.status, ended.attempt, ended.failures) == ("completed", 3, 1)
        assert [name for (name,) in ledger.execute("SELECT name FROM people")] == names


async def test_a_worker_runs_as_much_as_it_declares() -> None:
    page = load("placement")
    async with simulated(page.app) as world, worker(world, page, memory_mb=24000):
        await page.app.submit_many([page.convert.job() for _ in range(8)])
        assert await running_per_worker(page) == [6]


async def test_a_retry_waits_for_the_larger_worker() -> None:
    page = load("placement")
    async with simulated(page.app) as world, worker(world, page, memory_mb=4000):
        job = await page.convert.submit()
        await world.run("10m")
        assert await job.status() == "pending"
        async with worker(world, page, "us", memory_mb=16000):
            await job.result(timeout="1m")


async def test_schedules_pass_their_arguments() -> None:
    page = load("schedules")
    monday = datetime(2026, 1, 5, 5, 55, tzinfo=UTC)
    async with simulated(quorate.Scheduler(name="shop"), start=monday) as world:
        page.app.use_nodes(world.cluster.urls)
        await page.app.client.calendars.create("de-by", ["2026-02-25"])
        async with worker(world, page):
            await world.run("11m")
        await page.app.close()
    outputs = {job.schedule_id: job.output for job in world.jobs if job.output}
    assert outputs == {"digest-eu": "eu: 1", "digest-us": "us: 7", "frequent-purge": 7}


async def test_a_pipeline_is_backfilled() -> None:
    page = load("pipelines")
    async with simulated(page.app, start=datetime(2026, 4, 1, 12, tzinfo=UTC)) as world:
        await page.backfill_march()
        await world.run("1m")
    paths = {job.output[0] for job in world.jobs if job.name == "sales.extract"}
    assert len(paths) == 31
    assert min(paths) == "orders/2026-02-28/eu.csv"


@pytest.mark.parametrize("is_cancelled", [True, False])
async def test_an_undelivered_order_is_undone(
    is_cancelled: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    page = load("functions")
    async with simulated(page.app) as world:
        job = await page.fulfil.submit("tea")
        await world.run("1d")
        assert capsys.readouterr().out == ""
        if is_cancelled:
            await job.cancel()
        await world.run("1m" if is_cancelled else "14d")
    assert capsys.readouterr().out == "releasing reservation-tea\n"


async def test_an_application_approves_a_refund() -> None:
    page = load("functions")
    async with simulated(page.app) as world:
        job = await page.refund.submit(7)
        await world.run("1m")
        await page.approve(job.id)
        await world.run("15d")
        assert await job.result() == "refunded 7"


async def test_an_idle_account_is_paid_out(capsys: pytest.CaptureFixture[str]) -> None:
    page = load("mailboxes")
    async with simulated(page.app) as world:
        await page.deposit("ann", 5)
        await world.run("31d")
        assert await page.deposit("ann", 1) == 1
    assert capsys.readouterr().out == "paying out 5\n"


@pytest.mark.parametrize(("task", "mails"), [("wrong", 2), ("right", 1)])
async def test_only_code_outside_steps_repeats(
    task: str, mails: int, capsys: pytest.CaptureFixture[str]
) -> None:
    page = load("functions")
    async with simulated(page.app) as world:
        await page.app.submit(task)
        await world.run("15d")
    assert capsys.readouterr().out.count("mail to") == mails


async def test_a_new_job_runs_all_declared_steps(capsys: pytest.CaptureFixture[str]) -> None:
    await run_task(load("functions").onboard, "ann")
    assert capsys.readouterr().out.count("mail to") == 3


@pytest.mark.parametrize(
    ("marker", "expected"),
    [
        ("read_setting", ["read_setting", "send"]),
        ("ctx.confirm", ["ship"]),
        ("asyncio.timeout", ["ship"]),
        ("ctx.uninterrupted", ["reserve", "release", "refund"]),
        ("lookup()", ["charge", "lookup", "ship"]),
    ],
)
async def test_a_fragment_of_the_rules_runs_in_a_function(marker: str, expected: list[str]) -> None:
    rules = examples(ROOT / "docs/reference/functions.md")
    (code,) = [re.split("# Right.*", each.code)[-1] for each in rules if marker in each.code]
    calls = []

    def step(name: str) -> Any:
        async def record(argument: Any = None) -> bool:
            calls.append(name)
            return True

        return record

    names = {name: step(name) for name in expected}
    names |= {"asyncio": asyncio, "Context": quorate.Context, "people": ["ann"]}
    exec("async def fragment(ctx: Context):\n" + textwrap.indent(code, "    "), names)
    task = quorate.Scheduler(name="shop").task()(names["fragment"])
    events = ["paid"] if "paid" in code else []
    answers = {"Ship?": True} if "Ship?" in code else {}
    await run_task(task, events=events, answers=answers)
    assert calls == expected


async def test_hooks_surround_a_job(capsys: pytest.CaptureFixture[str]) -> None:
    page = load("workers")
    with eager(page.app, raises=True):
        await page.greet.submit("Ann")
    assert page.prices == {"tea": 3}
    printed = capsys.readouterr().out
    assert "greet took" in printed
    assert "ended with None" in printed


async def test_a_workflow_ships_undoes_and_tears_down(capsys: pytest.CaptureFixture[str]) -> None:
    page = load("workflows")
    async with simulated(page.app) as world:
        await page.checkout.submit(7)
        await page.checkout.submit(8)
        await page.training.submit()
        await page.app.client.events.send("payment:7", {"total": 5})
        await world.run("2d")
    printed = set(capsys.readouterr().out.splitlines())
    assert printed == {"shipping {'total': 5}", "refunding receipt-8", "stopping gpu-7"}


@pytest.mark.real
def test_the_django_and_flask_projects(tmp_path: Path) -> None:
    for package in ("django", "flask"):
        pytest.importorskip(package)
    files = {each.code.split()[1]: each.code for each in examples(GUIDES / "frameworks.md")}
    files |= {
        "orders/__init__.py": "",
        "shop/settings.py": DJANGO_SETTINGS,
        "tests/test_django.py": DJANGO_TEST,
    }
    for name, code in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(code, encoding="utf-8")
    # To rewrite assertions, pytest would compile all of Quorate again.
    options = ["-q", "--assert=plain", "-p", "no:schemathesis", "--rootdir", "."]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, "tests"],
        cwd=tmp_path,
        env={
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "PYTEST_ADDOPTS": "",
            "DJANGO_SETTINGS_MODULE": "shop.settings",
        },
        capture_output=True,
        text=True,
        check=False,
    )
    assert "2 passed" in done.stdout, done.stdout + done.stderr

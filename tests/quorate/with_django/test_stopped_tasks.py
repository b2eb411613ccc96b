"""Tests Django's tasks that return early because their worker shuts down."""

from pathlib import Path

import pytest
from observed_nodes import ObservedNode, StartProcess, ended

TASKS = """
import time
from pathlib import Path
from quorate import current
from quorate.django import job_options

from django.tasks import signals, task

signals.task_finished.connect(lambda **_: Path("finished").touch(), weak=False)

def wait(name):
    Path(name).touch()
    while not current().cancelled:
        time.sleep(0.01)

@task
def plain():
    wait("plain")

@task
@job_options(max_retries=1)
def again():
    wait("again")

@task
@job_options(on_shutdown="fail", max_retries=1, children_must_finish=True)
def once():
    wait("once")
"""
PROJECT = """
import django
from django.conf import settings

backend = {"BACKEND": "quorate.django.TaskBackend", "OPTIONS": {"application": "shop"}}
settings.configure(INSTALLED_APPS=["mail"], TASKS={"default": backend})
django.setup()
from quorate.django import app
"""


@pytest.mark.real
@pytest.mark.counts_work
async def test_a_task_that_sees_the_stop_has_not_succeeded(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    (tmp_path / "mail").mkdir()
    (tmp_path / "mail/__init__.py").touch()
    (tmp_path / "mail/tasks.py").write_text(TASKS)
    worker = await start_process(PROJECT, "--grace-seconds", "0.1", cwd=tmp_path)
    names = "plain", "again", "once"
    jobs = {name: await observed.add(f"mail.tasks.{name}", {}) for name in names}
    await observed.until(lambda: all((tmp_path / name).exists() for name in jobs))
    worker.terminate()
    await ended(worker)
    assert observed.status(jobs["again"]) == "pending"
    assert observed.job(jobs["plain"])["error_type"] == "worker_stopped"
    assert observed.job(jobs["once"])["error_type"] == "worker_stopped"
    assert not (tmp_path / "finished").exists()

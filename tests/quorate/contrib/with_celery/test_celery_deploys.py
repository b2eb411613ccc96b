"""A Celery application with a name is deployed like any other, with its tasks' real parameters."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.real, pytest.mark.extended]

PROJECT = """
from quorate.celery import Celery

app = Celery("depot", quorate_application="depot")
app.conf.task_default_queue = "depot"

@app.task(name="ship")
def ship({ship}):
    return "{release}"

@app.task(name="echo")
def echo(value):
    return value

@app.task(name="purge")
def purge({purge}):
    return days
"""
PARAMETERS = {
    "v1": {"ship": "order, address", "purge": "days=30"},
    "v2": {"ship": "order, address, carrier", "purge": "batch=500, days=30"},
}
FINDINGS = ("arguments:ship", "callers:ship", "callers:purge")
SUBMIT = """
from depot import *
from quorate.celery import chord

sent = [
    ship.delay(7, "Main Street"),
    purge.delay(365),
    (echo.s(7) | ship.s("Main Street")).delay(),
    (echo.s(365) | purge.s()).delay(),
    chord([echo.s(0)], purge.si(365)).delay(),
    purge.starmap([(365,)]).delay(),
    purge.map([365]).delay(),
]
print(*(each.id for each in sent))
"""
EXPECTED = ["v1", "365", "v1", "365", "365", "[365]", "[365]"]
RESULTS = "import sys, depot; print(*(depot.app.AsyncResult(i).get(60) for i in sys.argv[1:]))"


def test_jobs_keep_their_arguments_through_a_deploy(quorate_node: str, tmp_path: Path) -> None:
    for release, parameters in PARAMETERS.items():
        (tmp_path / release).mkdir()
        (tmp_path / release / "depot.py").write_text(PROJECT.format(release=release, **parameters))

    def start(release: str, *arguments: str) -> subprocess.Popen[str]:
        environment = {**os.environ, "QUORATE_NODES": quorate_node, "QUORATE_RELEASE": release}
        command = [sys.executable, *arguments]
        folder = tmp_path / release
        return subprocess.Popen(
            command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True
        )

    def run(release: str, *arguments: str, exit_code: int = 0) -> str:
        process = start(release, *arguments)
        output, _ = process.communicate()
        assert process.returncode == exit_code, output
        return output

    deploy = ("-m", "quorate", "apps", "deploy", "depot:app", "--no-json")
    run("v1", *deploy)
    ids = run("v1", "-c", SUBMIT).split()
    assert "[arguments:ship]" in run("v2", *deploy, exit_code=1)
    run("v2", *deploy, *(f"--accept={each}" for each in FINDINGS))
    command = ("-m", "quorate.celery", "-A", "depot", "worker", "-c", "1", "-l", "CRITICAL")
    workers = [start("v1", *command)]
    try:
        assert run("v1", "-c", RESULTS, *ids).split() == EXPECTED
        workers.append(start("v2", *command))
        # Only the new worker can run this job, and v1 cannot be retired without that worker.
        run("v2", "-c", "import depot; depot.ship.delay(1, 'Main Street', 'air').get(timeout=60)")
        run("v2", "-m", "quorate", "apps", "retire", "depot")
        ids = run("v1", "-c", SUBMIT).split()
        assert run("v2", "-c", RESULTS, *ids).split() == EXPECTED
    finally:
        for worker in workers:
            worker.terminate()
            worker.communicate()

"""Runs the recipes of docs/move/airflow.md in Quorate and in Airflow, over all upstream outcomes.

The nightly test installs Airflow from PyPI, and checks that it behaves as `airflow_results.json`
says. The other test compares Quorate with that file, and requires the page to list each difference.
To record another version of Airflow, change `AIRFLOW` and run the nightly test with RECORD=1.
"""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC
from itertools import combinations_with_replacement, product
from pathlib import Path
from typing import Any

import pytest

from quorate import Context, EndedJob, Scheduler, Worker, sensors
from quorate.application.workflow_functions import Flow
from quorate.clients.resources.workflows import Run
from quorate.testing import local_node

pytestmark = pytest.mark.real


AIRFLOW = "apache-airflow==3.3.2"
DRIVERS = ("psycopg2-binary", "psycopg[binary]", "asyncpg")
INSTALLER_ENVIRONMENT = dict(os.environ)  # read before a fixture hides the CA certificates
HERE = Path(__file__).parent
RECORDED = HERE / "airflow_results.json"
PAGE = HERE.parents[2] / "docs" / "move" / "airflow.md"
DIFFERENCES = HERE.parents[2] / "docs" / "reference" / "airflow.md"

ENDS = ("success", "failed", "skipped", "upstream_failed")
PAIRS = [*combinations_with_replacement(ENDS, 2)]
RULES: dict[str, Callable[[Any, Any], dict[str, Any]]] = {
    "all_success": lambda a, b: {"after": [a, b]},
    "all_done": lambda a, b: {"after": [a, b], "join": "ended"},
    "all_failed": lambda a, b: {"after": [a.failed, b.failed]},
    "one_success": lambda a, b: {"after": [a, b], "join": "any"},
    "one_failed": lambda a, b: {"after": [a.failed, b.failed], "join": "any"},
    "none_failed_min_one_success": lambda a, b: {"after": [a, b], "join": "any"},
}
# These recipes span several dates. A case begins with the outcome of the run of 1 March.
FIRST_RUNS = ("success", "extract failed", "load failed", "load skipped")
DATED: dict[str, Any] = {
    "clear": product(FIRST_RUNS, ("downstream", "no downstream", "only failed")),
    "backfill": product((*FIRST_RUNS, "no run"), ("completed", "failed")),
    "Asset": product(FIRST_RUNS),
    "depends_on_past": product((*FIRST_RUNS, "no run", "gap")),
}
OUTCOMES: dict[str, Any] = {
    **dict.fromkeys((*RULES, "TaskGroup"), PAIRS),
    "XCom": product(ENDS),
    "expand": [(), *product(ENDS[:2], repeat=2)],
    "branch": product(("full", "delta", "failed"), ENDS[:2]),
    "short_circuit": product(("true", "false", "failed")),
    "as_teardown": product(ENDS[:2], repeat=3),
    "BashOperator": product(("0", "1", "99")),
    "retries": [("success",), *product(("failed", "timeout"), ENDS[:2])],
    "FileSensor": product(("present", "absent")),
    "WaitSensor": product(ENDS),
    "data_interval": product(
        ("0 0 * * *", "0 2 * * *"), ("2025-03-02", "2025-03-30", "2025-03-31", "2025-10-26")
    ),
    **DATED,
}
CASES = [(name, case) for name, cases in OUTCOMES.items() for case in cases]
KEYS = [" ".join((name, *case)) for name, case in CASES]


def act(outcome: str) -> int:
    if outcome == "failed":
        raise RuntimeError("planned")
    return 1


class Recipe:
    """The Quorate side of one case. A recipe is the method of that name, in lower case."""

    def __init__(self, app: Scheduler, number: int, folder: Path) -> None:
        self.name, self.case = CASES[number]
        self.app, self.flow, self.folder = app, app.workflow(f"case{number}"), folder
        self.notes: list[str] = []
        self.called_back = asyncio.Event()
        if self.name in RULES:
            self.last(**RULES[self.name](self.upstream(0), self.upstream(1)))
        else:
            getattr(self, self.name.lower())()

    def step(
        self, name: str, work: Callable[[], Any], flow: Flow | None = None, **options: Any
    ) -> Any:
        async def function() -> Any:
            return work()

        function.__name__ = name
        return (flow or self.flow).task(max_retries=0, **options)(function)

    def upstream(self, position: int, flow: Flow | None = None) -> Any:
        outcome = self.case[position]
        cause = "failed" if outcome == "upstream_failed" else ""
        before = self.step(f"before{position}", lambda: act(cause) and outcome, flow)
        after = before.output != "skipped"
        return self.step(f"step{position}", lambda: act(outcome), flow, after=after)

    def last(
        self, name: str = "last", note: str = "runs", outcome: str = "", **options: Any
    ) -> Any:
        return self.step(name, lambda: [self.notes.append(note), act(outcome)], **options)

    def xcom(self) -> None:
        self.upstream(0)

        @self.flow.task()
        async def last(step0: int) -> None:
            self.notes.append(str(step0))

    def expand(self) -> None:
        @self.flow.task()
        async def extract() -> list[int]:
            return [*range(len(self.case))]

        self.step("rate", lambda: 10)

        @self.flow.task(each=extract, max_retries=0)
        async def transform(item: int, rate: int) -> int:
            return act(self.case[item]) * (item + 1) * rate

        @self.flow.task(each=transform)
        async def second(value: int) -> int:
            return value + 1

        @self.flow.task()
        async def load(second: list[int]) -> None:
            self.notes.append(str(second))

    def branch(self) -> None:
        choose = self.step("choose", lambda: act(self.case[0]) and self.case[0])
        names, outcome = ("full", "delta"), self.case[1]
        self.last(
            after=[self.last(n, n, outcome, after=choose.output == n) for n in names], join="any"
        )

    def short_circuit(self) -> None:
        check = self.step("check", lambda: act(self.case[0]) and self.case[0] == "true")
        last = self.last(after=check.output == True)  # noqa: E712
        self.last("always", "all_done runs", after=last.ended)

    def taskgroup(self) -> None:
        group = self.app.workflow(f"{self.flow.name}-group")
        for position in (0, 1):
            self.upstream(position, group)
        self.last(after=self.flow.include(group))

    def as_teardown(self) -> None:
        setup = self.last("setup", "setup", self.case[0])
        work = self.last("work", "work", self.case[1], after=setup)
        self.last("teardown", "teardown", self.case[2], after=work, teardown_of=setup)

    def bashoperator(self) -> None:
        payload = {"command": f"exit {self.case[0]}"}
        self.last(after=self.flow.add("command", "bash", payload=payload, max_retries=0))

    def retries(self) -> None:
        @self.app.task(f"{self.flow.name}.callback")
        async def callback(job: EndedJob) -> None:
            self.notes.append("callback")
            self.called_back.set()

        @self.flow.task(max_retries=1, retry="fixed", timeout=3, on_failure=callback)
        async def flaky(ctx: Context) -> None:
            self.notes.append("attempt")
            if self.case[ctx.failures] == "timeout":
                await asyncio.Event().wait()
            act(self.case[ctx.failures])

    def filesensor(self) -> None:
        @self.flow.task(max_retries=0)
        async def files(ctx: Context) -> None:
            await sensors.file(f"{self.folder}/{self.case[0]}/*.csv").wait(timeout=1, every=1)

        self.last(after=files)

    def waitsensor(self) -> None:
        self.last(after=self.flow.wait("wait", 1, after=self.upstream(0)))

    def data_interval(self) -> None:
        @self.flow.task()
        async def show(ctx: Context) -> None:
            self.notes += [f"{each.astimezone(UTC):%d %b %H:%M}" for each in ctx.data_interval]
            self.called_back.set()

        self.app.cron(self.case[0], timezone="Europe/Berlin", paused=True)(self.flow)

    async def run(self) -> list[Any]:
        if self.name == "data_interval":
            await self.app.client.schedules.backfill(self.flow.name, self.case[1], self.case[1])
            await self.called_back.wait()
            return [self.notes, True]
        has_succeeded = (await (await self.flow.submit()).wait()).status == "completed"
        if self.name == "retries" and not has_succeeded:
            await self.called_back.wait()
        return [self.notes, has_succeeded]


class DatedRecipe:
    """The Quorate side of a case in `DATED`. Each step notes its name and the day of its run."""

    def __init__(self, app: Scheduler, number: int) -> None:
        self.name, self.case = CASES[number]
        self.id, self.client = f"case{number}", app.client
        self.notes: list[str] = []
        self.is_repaired = False
        flow, downstream = app.workflow(self.id), app.workflow(f"{self.id}-consumer")

        @flow.task(max_retries=0)
        async def extract(ctx: Context) -> str:
            return self.work("extract", ctx)

        @flow.task(after=extract.output != "load skipped", max_retries=0)
        async def load(ctx: Context) -> None:
            self.work("load", ctx)
            if self.name == "Asset":
                await app.client.events.send(self.id)

        @downstream.task()
        async def consumer(ctx: Context) -> None:
            self.work("consumer", ctx)

        app.on(self.id)(downstream)
        app.cron("0 0 * * *", paused=True, depends_on_past=self.name == "depends_on_past")(flow)

    def work(self, step: str, ctx: Context) -> str:
        day = ctx.run_date and ctx.run_date.day
        outcome = self.case[0] if day == 1 and not self.is_repaired else ""
        act(outcome.removeprefix(f"{step} "))
        self.notes.append(f"{step} {day or 'without a date'}")
        return outcome

    async def start(self, first: int, last: int, **options: Any) -> None:
        await self.client.schedules.backfill(self.id, march(first), march(last), **options)

    async def settled(self, day: int, *, may_wait: bool = False) -> Any:
        """Waits until the day's run has ended or may wait for an earlier date, and returns it."""
        while True:
            for run in await self.dates(day, day):
                is_waiting = may_wait and "depends_on_past" in (run.text or "")
                if is_waiting or run.status in ("completed", "failed"):
                    return run
            await asyncio.sleep(0.1)

    async def dates(self, first: int, last: int) -> Any:
        return (await self.client.schedules.dates(self.id, march(first), march(last))).items

    async def repair(self, *steps: str, **options: Any) -> None:
        self.is_repaired = True
        await self.client.schedules.rerun(self.id, march(1), march(1), *steps, **options)
        await self.settled(1)

    async def run(self) -> list[Any]:
        if self.case[0] != "no run":
            await self.start(1, 1)
            await self.settled(1)
        if self.name != "Asset":
            self.notes.clear()
        await getattr(self, self.name.lower())()
        return [
            self.notes,
            {run.status for run in await self.dates(1, 3)} <= {"completed", "missing"},
        ]

    async def clear(self) -> None:
        if self.case[1] == "only failed":
            await self.repair(only_failed=True)
        else:
            await self.repair("extract", downstream=self.case[1] == "downstream")

    async def backfill(self) -> None:
        self.is_repaired = True
        await self.start(1, 2, max_parallel=1, skip_succeeded=self.case[1] == "failed")
        await self.settled(2)

    async def asset(self) -> None:
        workflows = self.client.workflows
        for view in (await workflows.list(name=f"{self.id}-consumer")).items:
            await Run(workflows, view.id).wait()

    async def depends_on_past(self) -> None:
        day = 3 if self.case[0] == "gap" else 2
        await self.start(day, day)
        if (await self.settled(day, may_wait=True)).status == "missing":
            self.notes.append("waits")
            await (self.start(2, 2) if day == 3 else self.repair(only_failed=True))
            await self.settled(day)
            self.notes = [note for note in self.notes if not note.endswith(" 1")]


def march(day: int) -> str:
    return f"2026-03-{day:02}"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "present").mkdir()
    (tmp_path / "present" / "a.csv").write_text("1\n")
    return tmp_path


def described(result: list[Any]) -> str:
    notes, has_succeeded = result
    return f"{', '.join(notes) or 'does not run'}; {'green' if has_succeeded else 'red'}"


async def test_the_page_lists_exactly_the_differences_from_airflow(folder: Path) -> None:
    async with local_node() as url, asyncio.timeout(120):
        app = Scheduler(url, name="recipes")
        recipes = [
            DatedRecipe(app, number) if name in DATED else Recipe(app, number, folder)
            for number, (name, _) in enumerate(CASES)
        ]
        await app.sync_schedules()
        async with Worker(app, built_in=["command", "http"]):
            results = await asyncio.gather(*(recipe.run() for recipe in recipes))
        await app.close()
    recorded, differences = json.loads(RECORDED.read_text()), dict[tuple[str, ...], list[str]]()
    for key, (name, case), ours in zip(KEYS, CASES, results, strict=True):
        if described(ours) != recorded[key]:
            cases = differences.setdefault((name, recorded[key], described(ours)), [])
            cases.append(f"`{' + '.join(case)}`" if case else "no items")
    rows = [f"| `{n}` | {', '.join(c)} | {a} | {q} |" for (n, a, q), c in differences.items()]
    page = PAGE.read_text() + DIFFERENCES.read_text()
    table = page.partition("| recipe | outcomes |")[2].partition("\n\n")[0]
    assert table.splitlines()[2:] == rows, "\n".join(rows)
    assert [name for name in OUTCOMES if name not in page] == []


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of an environment with Airflow. AIRFLOW_PYTHON names an existing one."""
    if existing := INSTALLER_ENVIRONMENT.get("AIRFLOW_PYTHON"):
        return Path(existing)
    folder = tmp_path_factory.mktemp("airflow")
    python = folder / "venv" / "bin" / "python"
    subprocess.run([sys.executable, "-m", "venv", folder / "venv"], check=True)
    install = [python, "-m", "pip", "install"]
    if uv := shutil.which("uv"):
        install = [uv, "pip", "install", "--python", python]
    subprocess.run([*install, "--quiet", AIRFLOW, *DRIVERS], env=INSTALLER_ENVIRONMENT, check=True)
    return python


@pytest.mark.nightly
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("dags", ["recipe_dags.py", "dated_dags.py"])
def test_real_airflow_gives_the_recorded_results(
    folder: Path, python: Path, dags: str, request: pytest.FixtureRequest
) -> None:
    is_dated = dags == "dated_dags.py"
    cases = {k: case for k, case in zip(KEYS, CASES, strict=True) if (case[0] in DATED) == is_dated}
    (folder / "dags").mkdir()
    script = shutil.copy(HERE / dags, folder / "dags")
    (folder / "cases.json").write_text(json.dumps([*cases.values()]))
    environment = {
        "PATH": f"{python.parent}:{os.environ['PATH']}",
        "HOME": str(folder),
        "AIRFLOW_HOME": str(folder),
        "AIRFLOW__CORE__LOAD_EXAMPLES": "false",
        "AIRFLOW_CONN_FS_DEFAULT": "fs://",
    }
    if is_dated:  # With SQLite, Airflow refuses a backfill while its scheduler writes.
        url = request.getfixturevalue("postgresql").url
        environment["AIRFLOW__DATABASE__SQL_ALCHEMY_CONN"] = url
    for arguments in (["-m", "airflow", "db", "migrate"], [script, "cases.json", "results.json"]):
        subprocess.run([python, *arguments], env=environment, cwd=folder, check=True)
    results = map(described, json.loads((folder / "results.json").read_text()))
    found = dict(zip(cases, results, strict=True))
    if os.environ.get("RECORD"):
        RECORDED.write_text(json.dumps(json.loads(RECORDED.read_text()) | found, indent=1) + "\n")
    recorded = json.loads(RECORDED.read_text())
    assert found == {key: recorded[key] for key in cases}

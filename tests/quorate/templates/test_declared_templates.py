"""Tests how templates are derived from an application's code, and when they get a new version."""

import json
import os
import random
import subprocess
import sys
from datetime import date, datetime
from enum import Enum
from typing import Annotated, Any, Literal

import pytest
from msgspec import Meta

from quorate import Client, Context, Handle, Scheduler, TaskDefinitionError, Worker
from quorate.testing import local_node


class Paper(Enum):
    A4 = "A4"
    LETTER = "Letter"


def content_of(app: Scheduler, name: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(app.templates[name].content)
    return found


def test_parameters_are_those_of_the_function() -> None:
    app = Scheduler(name="shop")

    @app.template(parameters={"pages": {"example": 7}})
    @app.task(queue="reports")
    async def report(
        day: date,
        ctx: Context,
        pages: Annotated[int, Meta(ge=1, lt=100, description="how many")] = 3,
        paper: Paper = Paper.A4,
        mode: Literal["draft", "final"] = "draft",
        names: frozenset[str] = frozenset("cab"),
        at: datetime | None = None,
    ) -> None:
        """The report
        of a day.

        And more."""

    content = content_of(app, "report")
    assert content["description"] == "The report of a day."
    assert content["job"] == {
        "name": "report", "queue": "reports",
        "payload": {name: {"$param": name} for name in content["parameters"]},
    }  # fmt: skip
    assert content["parameters"] == {
        "day": {"type": "date"},
        "pages": {
            "type": "integer", "minimum": 1, "maximum": 99, "default": 3, "example": 7,
            "description": "how many",
        },
        "paper": {"choices": ["A4", "Letter"], "default": "A4"},
        "mode": {"choices": ["draft", "final"], "default": "draft"},
        "names": {"type": "list", "default": ["a", "b", "c"]},
        "at": {"type": "time", "default": None},
    }  # fmt: skip


def test_schedules_and_workflows_are_templates_too() -> None:
    app = Scheduler(name="shop")

    @app.template("nightly", every="1d")
    @app.task()
    def clean(folder: str) -> None: ...

    assert content_of(app, "nightly")["schedule"] == {
        "name": "clean", "every_seconds": 86_400, "payload": {"$param": "folder"}
    }  # fmt: skip
    flow = app.workflow("order")

    @flow.task()
    async def charge(order: int) -> str: ...

    @flow.task(after=charge)
    async def ship(receipt: str) -> None: ...

    app.template()(flow)
    content = content_of(app, "order")
    assert content["parameters"] == {"order": {"type": "integer"}}
    assert content["workflow"]["steps"][0]["payload"] == {"$param": "order"}


def test_invalid_templates_are_refused() -> None:
    app = Scheduler(name="shop")

    @app.template()
    @app.task()
    def odd(day: date = date.today()) -> None: ...  # noqa: B008  (what is refused here)

    with pytest.raises(TaskDefinitionError, match="each day would create a new version"):
        _ = app.templates["odd"].content
    with pytest.raises(TaskDefinitionError, match="another"):
        app.template("odd")(app.tasks["odd"])
    with pytest.raises(TaskDefinitionError, match="is a copy"):
        app.template()(app.tasks["odd"].with_options(queue="other"))


PROGRAM = """
from quorate import Scheduler
app = Scheduler(name="shop")
def f(a: str, b: frozenset = frozenset("abcdef")): ...
app.template()(app.task("f", tags=frozenset(["x", "y", "z"]), keys={"k": "1", "j": "2"})(f))
print(app.templates["f"].digest)
"""


@pytest.mark.real
def test_every_process_has_the_same_digest() -> None:
    told = {
        subprocess.run(
            [sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True,
            env={**os.environ, "PYTHONHASHSEED": seed},
        ).stdout
        for seed in ("1", "2", "3")
    }  # fmt: skip
    assert len(told) == 1


def release(url: str, priorities: dict[str, int], chance: random.Random) -> Scheduler:
    """Builds the application of one worker, with its tasks and options in random order."""
    app = Scheduler(url, name="shop")
    for name in chance.sample([*priorities], len(priorities)):
        options: list[tuple[str, Any]] = [
            ("priority", priorities[name]), ("queue", "q"), ("keys", {"a": "1", "b": "2"})
        ]  # fmt: skip
        chance.shuffle(options)
        app.template(**dict(options))(app.task(name)(lambda day="x": day))
    return app


async def test_there_are_as_many_versions_as_changes() -> None:
    chance, priorities, changes = random.Random(1), {f"t{n}": 5 for n in range(12)}, 0
    async with local_node() as url, Client(url) as client:
        for start in range(12):
            if start % 3 == 2:
                priorities[chance.choice([*priorities])] = 1 + start % 4
                changes += 1
            for _ in range(3):
                app = release(url, priorities, chance)
                await app.sync_schedules(client)
                await app.close()
        told = [await client.templates.history(name) for name in priorities]
        assert sum(len(each.versions) - 1 for each in told) == changes == 4
        assert sum(len(each.activations) - 1 for each in told) == changes


async def test_a_worker_that_starts_undoes_no_rollback() -> None:
    chance = random.Random(1)
    async with local_node() as url, Client(url) as client:
        for priority in (1, 2):
            app = release(url, {"t": priority}, chance)
            await app.sync_schedules(client)
        await client.templates.rollback("t")
        async with Worker(app):
            job = await client.templates.submit("t", {"day": "2026-12-24"})
            assert isinstance(job, Handle)
            assert await job.result(20) == "2026-12-24"
            assert (await job.job()).priority == 1

"""Tests that an invalid task or schedule is reported at its definition and affects no other."""

import dataclasses
import functools
import sys
import types
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from quorate import Batch, PayloadInvalid, Scheduler, TaskDefinitionError, ValidationError, Worker
from quorate.cli.options import UsageError
from quorate.cli.processes.worker import load_app
from quorate.clients.job_request_builder import Retry
from quorate.testing import local_node


@dataclasses.dataclass
class Parcel:
    grams: int


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"priority": 99}, "priority: .*<= 10"),
        ({"priority": "urgent"}, "priority"),
        ({"timeout": "5 parsecs"}, "the option timeout is invalid: cannot read '5 parsecs'"),
        ({"timeout": 1e12}, "timeout_seconds"),
        ({"total_timeout": -1}, "the option total_timeout is invalid: "),
        ({"max_retries": -1}, "max_retries"),
        ({"retry": "randomly"}, "retry.strategy"),
        ({"retry": Retry(base_seconds=9, max_seconds=3)}, "retry: max_seconds"),
        ({"queue": " mail"}, "queue ' mail'"),
        ({"queue": ""}, "queue"),
        ({"tags": "night"}, r"tags takes a list of strings: write \['night'\]"),
        ({"tags": ["a\nb"]}, "tags"),
        ({"locks": ["x" * 200]}, "locks"),
        ({"keys": {"customer": 7}}, "keys"),
        ({"keys": "ann"}, "the option keys must be a mapping: write keys={'customer': ...}"),
        ({"costs": lambda order: 1}, "the option costs must be a mapping"),
        ({"costs": {"api": -1}}, "costs"),
        ({"resources": {"gpu": 0}}, "resources"),
        ({"on_failure": 7}, "the option on_failure takes a task"),
    ],
)
def test_options_that_no_submission_could_have_are_refused(
    options: dict[str, Any], says: str
) -> None:
    app = Scheduler(name="shop")
    for more in ({}, {"batch": Batch(size=2, wait=0)}):
        with pytest.raises(TaskDefinitionError, match=f"task charge cannot be declared: {says}"):
            app.task("charge", **options, **more)(lambda orders: None)
    assert not app.tasks


def test_the_options_of_workflow_steps_are_validated() -> None:
    for options in ({"priority": 99}, {"locks": ["x" * 200]}, {"keys": {"customer": 7}}):
        with pytest.raises(TaskDefinitionError, match=next(iter(options))):
            Scheduler(name="shop").workflow("order").task(**options)(lambda: None)


@pytest.mark.parametrize(
    ("line", "options", "says"),
    [
        ("0 25 * * *", {}, "'25' is not a valid value for the hour"),
        ("0 0 30 2 *", {}, "never fires"),
        ("@often", {}, "not a known name"),
        ("@daily", {"timezone": "Europe/Berln"}, "like Europe/Berlin"),
        ("@daily", {"overlap": "never"}, "overlap"),
        ("@daily", {"catchup": "some"}, "catchup"),
        ("@daily", {"jitter": "2 days"}, "jitter_seconds"),
        ("@daily", {"except_": ["61 * * * *"]}, "minute"),
        ("@daily", {"priority": 0}, "priority"),
        ("@daily", {"windows": ["25:00-26:00"]}, "'25:00' is not a time of day"),
        ("@daily", {"on_holiday": "skip"}, "on_holiday needs calendars"),
        ("@daily", {"note": "broken"}, "note: `note` says why the schedule is paused"),
        (
            "@daily",
            {"except_": [{"every": 5, "schedule": "@daily"}]},
            "except/0: give exactly one of",
        ),
        ("@daily", {"start_at": "2030-01-02T00:00Z", "end_at": "2030-01-01T00:00Z"}, "end_at"),
        ("@daily", {"id": "a b"}, "a schedule's id must have 1 to 128 letters"),
        ("@daily", {"payload": "seven"}, "Expected `int`"),
    ],
)
def test_a_schedule_that_could_not_be_stored_is_refused(
    line: str, options: dict[str, Any], says: str
) -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def clean(days: int = 7) -> None: ...

    with pytest.raises((TaskDefinitionError, PayloadInvalid), match=says):
        app.cron(line, **options)(clean)
    assert not app.schedules


def test_a_schedule_must_supply_the_required_arguments() -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def greet(name: str) -> None: ...

    with pytest.raises(PayloadInvalid, match=r"schedule greet: .*payload="):
        app.every("1h")(greet)
    app.every("1h", payload="ann")(greet)

    @app.every("1h")  # `Later` is defined below, so the worker checks this schedule.
    @app.task()
    async def later(order: Later) -> None: ...

    class Later: ...

    assert [spec.id for spec in app.schedules] == ["greet", "later"]


def test_an_error_names_its_source_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = (
        'from quorate import Scheduler\napp = Scheduler(name="shop")\n\n@app.cron("0 25 * * *")\n'
    )
    (tmp_path / "bad_crons.py").write_text(f"{source}@app.task()\ndef clean(): ...\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(UsageError, match=r"'25' is not a valid value.*bad_crons\.py, line 4\)"):
        load_app("bad_crons:app")
    sys.modules.pop("bad_crons", None)


async def test_a_schedule_that_the_cluster_refuses_stores_none_of_the_others() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=5)

        @app.task()
        async def clean() -> None: ...

        for name, calendars in (("a", []), ("b", ["holidays"]), ("c", [])):
            app.cron("@daily", id=name, calendars=calendars)(clean)
        with pytest.raises(ValidationError, match="no calendar 'holidays'"):
            await app.sync_schedules()
        assert not await app.client.schedules.list()
        await app.close()


def timed(function: Callable[..., Any]) -> Callable[..., Any]:
    """A typical user's decorator: one plain wrapper for both plain and async functions."""

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


class Adder:
    def __init__(self, more: int) -> None:
        self.more = more

    async def add(self, number: int) -> int:
        return number + self.more

    async def __call__(self, number: int) -> int:
        return number + self.more


def plus(more: int, number: int) -> int:
    return number + more


async def test_any_callable_can_be_a_task() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=5)
        tasks = [
            app.task("wrapped")(timed(Adder(1).add)),
            app.task("method")(Adder(1).add),
            app.task("object")(Adder(1)),
            app.task("partial")(functools.partial(plus, 1)),
            app.task("async partial")(functools.partial(Adder(1).add)),
        ]
        async with Worker(app):
            jobs = [await task.submit(number=4) for task in tasks]
            assert [await job.result(30) for job in jobs] == [5] * len(tasks)
        await app.close()


def test_generators_and_unnamed_callables_are_refused() -> None:
    def pages() -> Iterator[int]:
        yield 1

    async def more() -> AsyncIterator[int]:
        yield 1

    for function in (pages, more, functools.partial(pages)):
        with pytest.raises(TaskDefinitionError, match="has a `yield`"):
            Scheduler(name="shop").task("pages")(function)
    with pytest.raises(TaskDefinitionError, match="no name of its own"):
        Scheduler(name="shop").task()(functools.partial(plus, 1))


def test_a_function_that_no_payload_could_fill_is_refused() -> None:
    def several(*orders: Parcel | dict[str, int]) -> None: ...
    def either(order: Parcel | dict[str, int]) -> None: ...

    for function in (several, either):
        with pytest.raises(
            TaskDefinitionError, match=f"task {function.__name__}: .*(order|Parcel)"
        ):
            Scheduler(name="shop").task()(function)


def test_a_union_of_record_classes_is_accepted() -> None:
    def either(order: Retry | Parcel) -> None: ...

    task = Scheduler(name="shop").task()(either)
    assert task.signature().bind(b'{"grams": 1}') == {"order": Parcel(1)}


def test_non_retryable_takes_only_exception_classes() -> None:
    """Otherwise the mistake would only show when a job fails, and keep that job from ending."""
    for wrong in ("ValueError", ["ValueError"], [ValueError("no")]):
        with pytest.raises(TaskDefinitionError, match=r"classes of exceptions, not .*(Value|no)"):
            Scheduler(name="shop").task(non_retryable=wrong)(plus)  # type: ignore[call-overload]


def test_types_may_be_defined_below_the_function_that_names_them() -> None:
    app = Scheduler(name="shop")
    scope: dict[str, Any] = {"app": app, "__name__": "shop"}
    code = """
from __future__ import annotations
import dataclasses, msgspec, pydantic
class Order(msgspec.Struct):
    parcel: Parcel
class Refund(pydantic.BaseModel):
    parcel: Parcel | None = None
@app.task()
def ship(order: Order, refund: Refund | None = None, label: Label | None = None): ...
@dataclasses.dataclass
class Parcel:
    grams: int
@dataclasses.dataclass
class Label:
    text: str
"""
    sys.modules["shop"] = module = types.ModuleType("shop")
    try:
        module.__dict__.update(scope)
        exec(code, module.__dict__)
        module.__dict__["Refund"].model_rebuild()
        job = module.__dict__["ship"].job({"parcel": {"grams": 3}}, {"parcel": {"grams": 4}})
    finally:
        del sys.modules["shop"]
    assert b"grams" in bytes(job.payload)


def test_the_self_of_celery_is_explained(caplog: pytest.LogCaptureFixture) -> None:
    @Scheduler(name="shop").task()
    def charge(self: Any, order: int) -> None: ...

    (message,) = caplog.messages
    assert "task charge: `self`" in message
    assert "ctx: Context" in message

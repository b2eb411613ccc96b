"""Tests the option `release`, which pins jobs to workers of one release of the application."""

import logging

import pytest

from quorate import Scheduler
from quorate.clients import app_release
from quorate.clients.job_request_builder import JobRequest
from quorate.clients.schedule_options import schedule_fields
from quorate.errors import TaskDefinitionError
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from quorate.worker import Worker

app = Scheduler("http://127.0.0.1:1", name="shop")


@app.task()
def thank() -> None: ...


@app.task(release="same", requires={"zone": "eu"}, on_success=thank)
def pay(who: str) -> None: ...


@pay.undo(release="same")
def refund(who: str) -> None: ...


@pytest.fixture(autouse=True)
def release(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in app_release.VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("QUORATE_RELEASE", "4f2c")


def test_a_job_requires_the_release_of_its_submitter() -> None:
    both = {"zone": "eu", RELEASE_LABEL: "4f2c"}
    assert pay.job("ann").requires == both
    assert app._request(("pay", {"who": "ann"})).requires == both
    assert pay.with_options(release="any").job("ann").requires == {"zone": "eu"}
    assert pay.with_options(release="3a1b").job("ann").requires == {**both, RELEASE_LABEL: "3a1b"}
    assert thank.job().requires is None
    assert thank.with_options(release="same").job().requires == {RELEASE_LABEL: "4f2c"}


def test_compensations_and_schedules_are_not_pinned_to_a_release() -> None:
    undo = pay.undo_request()
    assert isinstance(undo, JobRequest)
    assert undo.requires is None
    app.every(60, payload="ann")(pay)
    assert schedule_fields(app.schedules.pop().options)["requires"] == {"zone": "eu"}
    with pytest.raises(TaskDefinitionError, match="outlive releases"):
        app.every(60, payload="ann", release="4f2c")(pay)


def test_the_release_may_come_from_the_platform_or_be_missing(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("QUORATE_RELEASE", "")
    monkeypatch.setenv("RENDER_GIT_COMMIT", "5d3e")
    assert pay.job("ann").requires == {"zone": "eu", RELEASE_LABEL: "5d3e"}
    assert Worker(app).labels == {RELEASE_LABEL: "5d3e"}
    monkeypatch.delenv("RENDER_GIT_COMMIT")
    with caplog.at_level(logging.WARNING, "quorate"):
        assert [pay.job("ann").requires for _ in range(2)] == [{"zone": "eu"}] * 2
    assert [*map(logging.LogRecord.getMessage, caplog.records)] == [
        "task pay wants workers of the same release, but this process has no release, "
        "so any worker may run it: "
        "set QUORATE_RELEASE for this process and for the workers"
    ]
    assert Worker(app).labels == {}


def test_a_worker_and_its_companions_carry_the_release_label() -> None:
    worker = Worker(app, release="3a1b", labels={"zone": "eu"}, built_in_queues={"command": ["o"]})
    for each in (worker, *worker.beside):
        assert each.labels == {RELEASE_LABEL: "3a1b", "zone": "eu"}
    for name in ("same", "any", " a", "a" * 129):
        with pytest.raises(ValueError, match="as 4f2c"):
            Worker(app, release=name)
    with pytest.raises(TaskDefinitionError, match="as 4f2c"):
        app.task("x", release=" a")(thank.function)

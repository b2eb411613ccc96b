"""Canvases, retries, revocations and results behave as in Celery.

The first test compares whole programs with Celery itself. The others cover what Celery has no
counterpart for: limits, tenants, hooks, lost workers and the jobs of earlier releases.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import celery_canvas_programs as programs
import msgspec
import pytest

from quorate import Client, PayloadTooLarge, RetryLater, Worker
from quorate.celery import Celery, chain, chord, execution, group
from quorate.clients.sync import LoopThread
from quorate.contrib.celery import canvas_submission as graph
from quorate.contrib.celery.app import current_application
from quorate.contrib.celery.exceptions import TimeLimitExceeded
from quorate.contrib.celery.worker_setup import equip
from quorate.errors import AccessDenied, QueueFull
from quorate.testing import SubmittedJobs, eager, local_node
from tests.nightly import first

pytestmark = pytest.mark.usefixtures("forked")

SECONDS = programs.SECONDS


@pytest.mark.counts_work
@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("library", first(1, ["quorate.celery", "celery"]))
def test_programs_have_the_same_outcomes(library: str, quorate_node: str) -> None:
    pytest.importorskip(library)
    command = [sys.executable, str(Path(programs.__file__)), library]
    output = subprocess.check_output(command, env={**os.environ, "QUORATE_NODES": quorate_node})
    assert json.loads(output) == {name: outcome for name, (_, outcome) in programs.PROGRAMS.items()}


@pytest.fixture
def app() -> Iterator[Celery]:
    previous, made = current_application(), Celery("canvas")
    made.task(name="same")(lambda value: value)
    made.task(name="count")(lambda values: sum(1 for _ in values))
    yield made
    made.close()
    previous.set_current()


@pytest.fixture
def jobs(app: Celery) -> Iterator[SubmittedJobs]:
    with eager(equip(app, __name__)) as submitted:
        yield submitted


def test_a_task_id_does_not_reveal_other_tasks(app: Celery, jobs: SubmittedJobs) -> None:
    first, second = (app.send_task("same", [n]) for n in (1, 2))
    assert [app.AsyncResult(each.id).result for each in (first, second)] == [1, 2]
    for guess in (jobs[0].id, first.id[:-12] + second.id[-12:]):
        assert app.AsyncResult(guess).state == "PENDING"


def test_a_duplicate_gets_the_id_of_the_first_task(app: Celery, jobs: SubmittedJobs) -> None:
    first = app.send_task("same", [1], key="order-7", task_id="first")
    again = app.send_task("same", [2], key="order-7")
    assert (again.id, again.get()) == (first.id, 1)


def test_a_body_gets_more_results_than_fit_into_a_payload(app: Celery, jobs: SubmittedJobs) -> None:
    header = [app.signature("same", ["x" * 50_000]) for _ in range(6)]
    assert chord(header)(app.signature("count")).get(SECONDS) == 6


def test_a_refused_canvas_runs_nothing(app: Celery, jobs: SubmittedJobs) -> None:
    same = app.signature("same", [1])
    for options, text in (({"colour": 1}, "colour"), ({"key": "a"}, "key= is not supported")):
        with pytest.raises(TypeError, match=text):
            chain(same, same.clone(**options)).delay()
    with pytest.raises(NotImplementedError, match="Stamping is not supported"):
        same.stamp(colour="red")
    assert not jobs
    with jobs.held(), pytest.raises(PayloadTooLarge):
        chord([same])(app.signature("same", ["x" * 300_000]))
    assert [job.status for job in jobs] == ["cancelled"]


def test_a_chord_goes_on_after_its_dead_letters_are_replayed(
    app: Celery, jobs: SubmittedJobs
) -> None:
    divisors = [1, 0]
    app.task(name="divide")(lambda: 1 / divisors.pop())
    result = chord([app.signature("divide")])(app.signature("same"))
    assert app.AsyncResult(result.id).state == "FAILURE"
    client, thread = app.scheduler.sync_parts()
    thread.call(client.dlq.replay())
    assert app.AsyncResult(result.id).result == [1]


def test_a_step_is_sent_once_if_its_predecessor_runs_twice(
    app: Celery, jobs: SubmittedJobs
) -> None:
    real, interruptions = execution.signal_outcome, [RetryLater(0)]

    def tell(*args: Any) -> None:
        if interruptions:  # The next step has been submitted by now.
            raise interruptions.pop()
        real(*args)

    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(execution, "signal_outcome", tell)
        assert (app.signature("same", [[1]]) | app.signature("count")).delay().get(SECONDS) == 1
    assert [(job.name, job.attempt) for job in jobs] == [("same", 2), ("count", 1)]


@pytest.mark.matrix(2)
@pytest.mark.parametrize("second_run", ["retry", "retry in a new job", "replace"])
@pytest.mark.parametrize("is_in_chord", [False, True])
def test_a_redelivered_task_does_not_repeat_its_next_step(
    second_run: str, is_in_chord: bool, app: Celery, jobs: SubmittedJobs, monkeypatch: Any
) -> None:
    real, interruptions, runs = execution.signal_outcome, [RetryLater(0)], []

    def tell(*args: Any) -> None:
        if interruptions:  # The next step has been submitted by now.
            raise interruptions.pop()
        real(*args)

    @app.task(name="fickle", bind=True)
    def fickle(self: Any) -> list[int]:
        runs.append(len(runs))
        if len(runs) == 2 and second_run == "replace":
            raise self.replace(fickle.s())
        if len(runs) == 2:
            raise self.retry(countdown=0, **({} if second_run == "retry" else {"time_limit": 50}))
        return [*runs]

    app.task(name="callback")(lambda value: None)
    monkeypatch.setattr(execution, "signal_outcome", tell)
    canvas = fickle.s().set(link=app.signature("callback")) | app.signature("count")
    with jobs.held():
        result = (chord([canvas], app.signature("same")) if is_in_chord else canvas).delay()
    assert result.get(SECONDS) == ([1] if is_in_chord else 1)
    names = [job.name for job in jobs]
    assert (len(runs), names.count("count"), names.count("callback")) == (3, 1, 1)


@pytest.mark.matrix(1)
@pytest.mark.parametrize("refused", ["callback", "same", "celery.chord_unlock"])
def test_a_task_that_has_returned_waits_for_the_quota_outside_its_time_limit(
    refused: str, app: Celery, jobs: SubmittedJobs, monkeypatch: Any
) -> None:
    real, refusals, runs = graph.Sender._submit, [QueueFull("quota")] * 2, []

    def submit(self: Any, requests: list[Any]) -> Any:
        if requests[0].name == refused and refusals:
            raise refusals.pop()
        return real(self, requests)

    @app.task(name="limited", time_limit=10)
    def limited() -> tuple[int, int]:
        runs.append(1)
        return 1, 2

    app.task(name="callback")(lambda value: None)
    monkeypatch.setattr(graph.Sender, "_submit", submit)
    same, first = app.signature("same"), limited.s().set(link=app.signature("callback"))
    result = (first | group(same, same) | app.signature("count")).delay()
    assert (result.get(SECONDS), result.parent.parent.get(SECONDS), runs) == (2, [1, 2], [1])
    assert jobs[0].attempt == 3  # The job has waited in the cluster, and not in the worker.
    names = [job.name for job in jobs]
    assert (names.count("callback"), names.count("same")) == (1, 2)


def test_a_large_result_fails_with_the_quota_rather_than_the_time_limit(
    app: Celery, jobs: SubmittedJobs, monkeypatch: Any
) -> None:
    def submit(self: Any, requests: list[Any]) -> Any:
        raise QueueFull("quota")

    large = app.task(name="large", time_limit=1.5)(lambda: "x" * 20_000)
    with jobs.held():
        result = (large.s() | app.signature("same")).delay()
        monkeypatch.setattr(graph.Sender, "_submit", submit)
    with pytest.raises(QueueFull, match="quota"):
        result.get(SECONDS)


def test_a_revocation_stays_in_the_replicated_state_until_it_is_applied(
    app: Celery, jobs: SubmittedJobs
) -> None:
    """A backup without history has only the unfinished jobs."""
    same = app.signature("same")
    with jobs.held():
        result = (same.clone([1]) | same | same).delay()
        result.parent.revoke()
        assert [job.status for job in jobs if job.name == "celery.state"] == ["pending"]
    assert jobs[1].status == "cancelled"
    assert [result.parent.state, result.state] == ["REVOKED", "REVOKED"]


def test_each_retry_can_add_to_its_chord(app: Celery, jobs: SubmittedJobs) -> None:
    @app.task(name="grow", bind=True)
    def grow(self: Any) -> str:
        self.add_to_chord(app.signature("same", [self.request.retries]))
        if not self.request.retries:
            raise self.retry(countdown=0)
        return "own"

    assert chord([grow.s()])(app.signature("same")).get(SECONDS) == ["own", 0, 1]


@pytest.mark.slow
def test_a_revoked_member_fails_its_chord(app: Celery, jobs: SubmittedJobs) -> None:
    same = app.signature("same")
    with jobs.held():
        result = chord([same.clone([1]) | same, same.clone([2])])(same)
        result.parent[0].revoke()
    error = app.AsyncResult(result.id).result
    assert [type(error).__name__, type(error.__cause__).__name__] == [
        "ChordError",
        "TaskRevokedError",
    ]


def test_a_large_state_does_not_fail_its_task(
    app: Celery, jobs: SubmittedJobs, caplog: pytest.LogCaptureFixture
) -> None:
    @app.task(name="report", bind=True)
    def report(self: Any, size: int) -> int:
        self.update_state(state="PROGRESS", meta="x" * size)
        return size

    assert [report.delay(size).get(SECONDS) for size in (5_000, 300_000)] == [5_000, 300_000]
    assert caplog.text.count("could not be stored") == 1


def test_a_registered_class_retries_automatically(app: Celery, jobs: SubmittedJobs) -> None:
    class Flaky(app.Task):  # type: ignore[name-defined, misc]
        autoretry_for = (ZeroDivisionError,)

        def run(self) -> float:
            return float(1 / self.request.retries)

    assert app.register_task(Flaky()).delay().get(SECONDS) == 1


def test_a_hook_passes_event_and_body(app: Celery, jobs: SubmittedJobs) -> None:
    app.task(name="by_name")(lambda body, event: [event, body])
    app.task(name="by_position")(lambda kind, data: [kind, data])
    for name in ("by_name", "by_position"):
        handle = app.scheduler.submit_sync(name, {"event": "paid", "body": {"total": 5}})
        assert handle.result() == ["paid", {"total": 5}]
    client, thread = app.scheduler.sync_parts()
    thread.call(client.submit("same", {"value": 1}))
    assert "unknown field `value`" in str(jobs[-1].error_message)


def test_a_workflow_of_an_earlier_release_finishes(app: Celery, jobs: SubmittedJobs) -> None:
    @app.task(name="replaced", bind=True)
    def replaced(self: Any, value: int) -> None:
        raise self.replace(app.signature("same", [[value, value]]))

    app.task(name="broken")(lambda value: 1 / 0)
    app.task(name="regret")(lambda request, error, trace: [request.id, type(error).__name__])

    def step(step_id: str, name: str, after: list[Any], **fields: Any) -> dict[str, Any]:
        payload = {"id": f"old-{step_id}", "root_id": "root", "ignore_result": False, **fields}
        options = {"queue": "celery", "max_retries": 0, "tags": [f"task_id:old-{step_id}"]}
        return {"id": step_id, "name": name, "after": after, "payload": payload, **options}

    failure = [{"step": "3", "on": "failure"}]
    steps = [
        step("1", "replaced", [], args=[7]),
        step("2", "count", ["1"], before=[{"$output": "1"}]),
        step("3", "broken", ["2"], before=[{"$output": "2"}]),
        step("4", "regret", failure, about={"$outcome": "3"}, parent_id="old-3"),
    ]
    client, thread = app.scheduler.sync_parts()
    thread.call(client.workflows.submit("chain", steps))
    assert app.AsyncResult("old-2").get(SECONDS) == 2
    assert app.AsyncResult("old-4").get(SECONDS) == ["old-3", "ZeroDivisionError"]


@pytest.mark.slow
def test_an_earlier_worker_cannot_drop_a_chain_silently(app: Celery, jobs: SubmittedJobs) -> None:
    class EarlierMessage(msgspec.Struct):
        args: list[Any] = []
        before: list[Any] = []

    app.send_task("same", [1])
    (app.signature("same", [1]) | app.signature("same")).delay()
    assert msgspec.convert(jobs[0].payload, EarlierMessage).args == [1]
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(jobs[1].payload, EarlierMessage)


@pytest.mark.real
def test_a_shared_worker_keeps_canvases_in_their_tenant_and_applies_its_time_limit(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node encrypts payloads, and the sender knows neither the tasks nor their limits."""

    @app.task(name="endless", time_limit=0.05)
    def endless(value: Any) -> None:
        while True:
            time.sleep(0.01)

    stack = AsyncExitStack()

    async def start() -> tuple[str, str]:
        url = await stack.enter_async_context(local_node(encryption_key="5" * 64))
        async with Client(url) as client:
            admin = (await client.access.init()).key
        async with Client(url, key=admin) as client:
            red = (await client.access.create("red", role="submitter", tenant="red")).key
        monkeypatch.setenv("QUORATE_KEY", admin)
        app.scheduler.use_nodes(url)
        await stack.enter_async_context(Worker(app, queues=["red.celery"], grace=0))
        return url, red

    thread = LoopThread(stack.aclose)
    sender = Celery("sender", set_as_current=False)
    try:
        url, red = thread.run(start())
        app.scheduler.sync_parts()
        monkeypatch.setenv("QUORATE_KEY", red)
        sender.scheduler.use_nodes(url)
        same, count = sender.signature("same"), sender.signature("count")
        assert (same.clone([1]) | group(same, same) | count).delay().get(SECONDS) == 2
        failing = (same.clone([1]) | sender.signature("endless") | same).delay()
        with pytest.raises(TimeLimitExceeded):
            failing.get(SECONDS)
        revoked = same.clone([1])
        revoked.freeze().revoke()
        assert type(revoked.delay().get(SECONDS, propagate=False)).__name__ == "TaskRevokedError"
    finally:
        sender.close()
        thread.run(stack.aclose())
        thread.stop()


@pytest.mark.extended
@pytest.mark.real
def test_keys_that_are_limited_to_queues_can_revoke(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    started, gate = threading.Semaphore(0), threading.Semaphore(0)

    @app.task(name="hold", bind=True)
    def hold(self: Any, retries: bool) -> None:
        started.release()
        assert gate.acquire(timeout=SECONDS)
        if retries:
            raise self.retry(countdown=0)

    stack = AsyncExitStack()

    async def start() -> tuple[str, dict[str, str]]:
        url = await stack.enter_async_context(local_node())
        async with Client(url) as client:
            keys = {"": (await client.access.init()).key}
        async with Client(url, key=keys[""]) as client:
            for queues in ("celery", "mail", "celery,mail"):
                made = await client.access.create(
                    queues.replace(",", "-"), role="worker", queues=queues.split(",")
                )
                keys[queues] = made.key
        return url, keys

    def connect(celery: Celery, queues: str) -> None:
        monkeypatch.setenv("QUORATE_KEY", keys[queues])
        celery.scheduler.use_nodes(url)
        celery.scheduler.sync_parts()

    thread = LoopThread(stack.aclose)
    caller = Celery("caller", set_as_current=False)
    try:
        url, keys = thread.run(start())
        for caller_key, worker_key, queue in (
            ("celery", "", "celery"),
            ("", "celery", "celery"),
            ("", "mail", "mail"),
            ("celery,mail", "mail", "mail"),
        ):
            connect(app, worker_key)
            working = AsyncExitStack()
            stack.push_async_callback(working.aclose)
            thread.run(working.enter_async_context(Worker(app, queues=[queue], slots=2, grace=0)))
            connect(caller, caller_key)
            held, same = (caller.signature(name, queue=queue) for name in ("hold", "same"))
            steps, retried = (held.clone([False]) | same | same).delay(), held.delay(True)
            assert started.acquire(timeout=SECONDS) and started.acquire(timeout=SECONDS)
            caller.control.revoke([steps.parent.id, retried.id])
            gate.release(2)
            for result in (retried, steps):
                assert type(result.get(SECONDS, propagate=False)).__name__ == "TaskRevokedError"
            thread.run(working.aclose())
        connect(caller, "mail")
        with pytest.raises(AccessDenied, match=r"was not revoked.*'celery'"):
            caller.control.revoke("not-sent-yet")
    finally:
        caller.close()
        thread.run(stack.aclose())
        thread.stop()

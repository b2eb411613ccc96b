"""Tests the integrations with Sentry, OpenTelemetry, Prometheus, `logging` and structlog, using the
real packages but no external service."""

import asyncio
import io
import json
import logging
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal
from urllib.request import urlopen

import pytest
from msgspec import Raw

from cluster.api.workers import frame_codec
from quorate import Client, Context, JobRequest, Scheduler, Worker
from quorate.application import telemetry_observers as watchers
from quorate.clients.texts.log_masking import mask_secrets, register_log_mask
from quorate.clients.texts.secret_masking import SecretMask
from quorate.integrations.logging import JobFields, job_fields
from quorate.testing import ContextStub, eager, local_node, run_task
from quorate.wire.frames.from_node import Assignment, HomogeneousJobs
from quorate.wire.parsing.encoded_attributes import split_traceparent, with_traceparent

pytestmark = pytest.mark.usefixtures("forked")

HERE = Path(__file__).parent
PARENT = "00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-01"


@pytest.fixture(autouse=True)
def nobody_else() -> Iterator[None]:
    before = watchers.WATCHERS[:]
    yield
    watchers.WATCHERS[:] = before


@pytest.mark.parametrize("payload", [b"null", b"null ", b"7", b'{\t \t"a": 1}', b'"\\t        "'])
def test_a_trace_travels_behind_any_payload(payload: bytes) -> None:
    told = with_traceparent(payload, PARENT)
    assert split_traceparent(told) == (payload, PARENT)
    assert json.loads(told) == json.loads(payload)
    assert split_traceparent(payload) == (payload, "")


@pytest.fixture(scope="module")
def told(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[dict[str, Any]]]:
    """Runs `watched_tasks` in a subprocess, and returns its spans, events and jobs, by kind."""
    for name in ("sentry_sdk", "opentelemetry.sdk"):
        pytest.importorskip(name, reason=f"{name} is not installed")
    folder = tmp_path_factory.mktemp("watched")
    code = "import asyncio, watched_tasks; asyncio.run(watched_tasks.play())"
    paths = f"{HERE}{os.pathsep}{HERE.parents[2]}"
    env = {**os.environ, "WATCHED_FOLDER": str(folder), "PYTHONPATH": paths}
    subprocess.run([sys.executable, "-c", code], env=env, check=True, capture_output=True)
    kinds: dict[str, list[dict[str, Any]]] = {}
    for file in folder.iterdir():
        lines = file.read_text().splitlines()
        kinds.setdefault(file.name.partition("-")[0], []).extend(map(json.loads, lines))
    return kinds


@pytest.mark.real
def test_a_trace_goes_from_the_request_into_each_attempt(
    told: dict[str, list[dict[str, Any]]],
) -> None:
    spans = {span["context"]["span_id"]: span for span in told["span"]}
    (request,) = (span["context"] for span in spans.values() if span["name"] == "request")
    assert {span["context"]["trace_id"] for span in spans.values()} == {request["trace_id"]}
    sent = {name for name, span in spans.items() if span["parent_id"] == request["span_id"]}
    assert all(spans[each]["name"].startswith("send ") for each in sent)
    attempts = [span for span in spans.values() if span["name"].startswith("process in_")]
    assert {span["parent_id"] for span in attempts} < sent
    inner = [spans[span["parent_id"]]["name"] for span in spans.values() if span["name"] == "inner"]
    assert Counter(inner) == {f"process in_{where}": 7 for where in ("loop", "thread", "process")}
    outcomes = Counter(span["attributes"].get("quorate.outcome") for span in attempts)
    assert outcomes == {None: 9, "retried": 6, "postponed": 3, "failed": 3}
    about = attempts[0]["attributes"]
    assert (about["messaging.system"], about["messaging.destination.name"]) == ("quorate", "mail")
    assert [job["payload"] for job in told["job"][:2]] == ["works", "recovers"]


@pytest.mark.real
def test_sentry_hears_once_of_a_job_that_failed_for_good(
    told: dict[str, list[dict[str, Any]]],
) -> None:
    failed = {job["id"]: job["name"] for job in told["job"] if job["status"] == "failed"}
    events = {event["tags"]["job_id"]: event for event in told["event"]}
    assert {name: event["tags"]["task"] for name, event in events.items()} == failed
    assert len(told["event"]) == len(failed) == 5
    types = Counter(event["exception"]["values"][-1]["type"] for event in told["event"])
    assert types == {"ValueError": 3, "ProcessCrashed": 1, "PayloadInvalid": 1}
    (one,) = (event for event in told["event"] if event["tags"]["task"] == "in_thread")
    assert (one["tags"]["attempt"], one["tags"]["queue"]) == (2, "mail")
    traces = {event["contexts"]["trace"]["trace_id"] for event in told["event"]}
    assert traces == {told["span"][0]["context"]["trace_id"].removeprefix("0x")}


def test_error_trackers_get_no_secrets() -> None:
    mask = SecretMask(["correct-horse-battery"])
    register_log_mask(mask)
    loop: list[Any] = ["correct-horse-battery"]
    loop.append(loop)
    frame = {"lineno": 3, "vars": {"key": "correct-horse-battery", "loop": loop, "n": 1}}
    event = {"exception": [{"value": "no correct-horse-battery", "frames": [frame]}], "tags": {}}
    hidden = mask_secrets(event)
    assert "horse" not in repr(hidden)
    assert hidden["exception"][0]["frames"][0]["vars"]["n"] == 1
    assert hidden["exception"][0]["value"].startswith("no ")


app = Scheduler(name="shop")
log = logging.getLogger("shop")


@app.task(queue="mail")
def in_thread(number: int) -> None:
    log.info("number %d", number, extra={"task": "mine"} if number == 2 else None)


@app.task(queue="mail", max_retries=0)
async def in_loop(number: int) -> None:
    log.info("number %d", number)
    if number == 3:
        raise ValueError("three")


async def test_each_log_line_names_its_job() -> None:
    lines = io.StringIO()
    handler = logging.StreamHandler(lines)
    handler.setFormatter(logging.Formatter("%(task)s/%(job_id)s/%(attempt)s/%(queue)s %(message)s"))
    handler.addFilter(JobFields())
    log.addHandler(handler)
    log.setLevel(logging.INFO)
    try:
        log.info("outside")
        await run_task(in_thread, 1, ContextStub("17", name="in_thread", queue="mail", attempt=2))
        await run_task(in_thread, 2, ContextStub("18", name="in_thread", queue="mail"))
        await run_task(in_loop, 1, ContextStub("19", name="in_loop", queue="mail"))
    finally:
        log.removeHandler(handler)
    assert lines.getvalue().splitlines() == [
        "/// outside",
        "in_thread/17/2/mail number 1",
        "mine/18/1/mail number 2",
        "in_loop/19/1/mail number 1",
    ]


async def test_structlog_names_the_job_and_the_job_keeps_the_line() -> None:
    structlog = pytest.importorskip("structlog", reason="structlog is not installed")
    lines = io.StringIO()
    logger = structlog.wrap_logger(
        structlog.PrintLogger(lines), processors=[job_fields, structlog.processors.JSONRenderer()]
    )
    other = Scheduler(name="shop")

    @other.task()
    def work(ctx: Context) -> None:
        logger.info("packed", boxes=2)

    stub = ContextStub("17", name="work", attempt=2)
    await run_task(work, context=stub)
    said = {"boxes": 2, "event": "packed"}
    fields = {"job_id": "17", "task": "work", "attempt": 2, "queue": "default"}
    assert json.loads(lines.getvalue()) == said | fields
    assert stub.lines == ["INFO packed boxes=2"]


@pytest.mark.real
async def test_prometheus_counts_what_a_worker_does() -> None:
    from quorate.contrib.integrations import prometheus

    with pytest.raises(ValueError, match="write 9464"):
        prometheus.serve("localhost")
    async with local_node() as url:
        app.use_nodes(url)
        worker = Worker(app)
        server, _ = prometheus.serve("0", worker)
        try:
            async with worker:
                for number in (1, 3):
                    await (await in_loop.submit(number)).wait(30)
            address = f"http://127.0.0.1:{server.server_port}/metrics"
            text = (await asyncio.to_thread(urlopen, address)).read().decode()
        finally:
            server.shutdown()
            server.server_close()
            await app.close()
    labels = 'queue="mail",task="in_loop"'
    assert f'quorate_worker_attempts_total{{outcome="completed",{labels}}} 1.0' in text
    assert f'quorate_worker_attempts_total{{outcome="failed",{labels}}} 1.0' in text
    assert f"quorate_worker_attempt_seconds_count{{{labels}}} 2.0" in text
    assert "quorate_worker_running 0.0" in text


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_a_worker_learns_in_which_trace_a_job_was_submitted(
    protocol: Literal["stream", "poll"],
) -> None:
    other = Scheduler(name="shop")

    @other.task()
    async def work(ctx: Context, number: int = 3) -> list[Any]:
        return [ctx.traceparent, number]

    async with local_node() as url:
        other.use_nodes(url)
        async with Worker(other, protocol=protocol):
            jobs = [
                {"name": "work", "payload": 7, "traceparent": PARENT},
                {"name": "work", "traceparent": PARENT, "priority": 3},
                {"name": "work", "payload": 8},
            ]
            ask = other.client.transport.json
            ids = (await ask("POST", "/v1/jobs/batch", jobs))["ids"]
            ids.append((await ask("POST", "/v1/jobs", jobs[0]))["id"])
            views = [await other.handle(job_id).wait(30) for job_id in ids]
        await other.close()
    assert [view.output for view in views] == [[PARENT, 7], [PARENT, 3], ["", 8], [PARENT, 7]]
    assert [view.payload for view in views] == [7, None, 8, 7]


class InTrace(watchers.Watcher):
    def __init__(self, known: str = PARENT) -> None:
        self.known = known

    def traceparent(self) -> str:
        return self.known


@pytest.mark.real
async def test_a_trace_goes_through_a_workflow(quorate_node: str) -> None:
    other = Scheduler(quorate_node, name="shop")

    @other.task(queue="traced")
    async def first(number: int, ctx: Context) -> list[Any]:
        return [ctx.traceparent, number]

    @other.task(queue="traced")
    async def second(said: list[Any], ctx: Context) -> list[Any]:
        return [ctx.traceparent, *said]

    watchers.watch(InTrace())
    async with Worker(other, queues=["traced"]):
        run = await other.chain(first.job(7), second).submit()
        assert await run.result(timeout=30) == [PARENT, PARENT, 7]
    await other.close()
    with eager(other) as jobs:
        run = await other.chain(first.job(7), second).submit()
        assert await run.result() == ["", "", 7]
        await first.submit_many([8])
    assert "traceparent" not in jobs[-1].options


@pytest.mark.real
async def test_nodes_that_refuse_a_trace_take_the_jobs(quorate_node: str) -> None:
    """An earlier release refuses the field itself. An invalid value causes a refusal here too."""
    watchers.watch(InTrace("00-0"))
    async with Client(quorate_node) as client:
        one, two = JobRequest(name="t", payload=Raw(b"7"), queue="nobody"), JobRequest(name="t")
        jobs = await client.submit_many([one, two])
        assert [(await job.job()).payload for job in jobs] == [7, None]
        flow = await client.workflows.submit("w", [{"id": "a", "name": "t", "queue": "nobody"}])
        assert flow.steps[0].name == "t"


def test_workers_that_do_not_ask_get_payloads_as_they_were_given() -> None:
    told = with_traceparent(b"null", PARENT)
    group = HomogeneousJobs("t", "q", 0, 0, [1, 2], [1, 1], [told, b"7"])
    row = Assignment(3, 1, "t", "q", told)
    (plain,), (alone,) = frame_codec.without_trace_context([group], [row])
    assert (plain.payloads, alone.payload) == ([b"null", b"7"], b"null")


@pytest.mark.real
def test_baggage_and_check_ins_work_on_a_real_worker(told: dict[str, list[dict[str, Any]]]) -> None:
    seen = {(each["task"], each.get("tenant")) for each in told["baggage"]}
    assert seen == {("in_loop", "red"), ("in_thread", "red"), ("in_process", "red")}
    statuses = Counter(each["status"] for each in told["checkin"])
    assert (statuses["ok"], statuses["error"]) == (3, 3)
    assert len({each["check_in_id"] for each in told["checkin"]}) == 7  # One process crashes.

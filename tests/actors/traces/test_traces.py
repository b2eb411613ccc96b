"""Tests the export of jobs as OpenTelemetry traces, which the spans of tasks can join."""

import asyncio
from itertools import pairwise
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
from actor_rig import Rig, virtual
from aiohttp import web
from aiohttp.test_utils import TestServer

from cluster.actors import trace_exporter
from cluster.machine.commands import CancelJobs
from cluster.settings import Settings, SettingsError
from cluster.settings.otlp_headers import collector_headers
from quorate import Client, Context, Scheduler, Worker
from quorate.system.outgoing import Answer
from quorate.testing import local_node
from quorate.wire.parsing import trace_ids as traces


class Collector:
    """A fake collector that accepts OTLP over HTTP as JSON."""

    def __init__(self) -> None:
        self.spans: list[dict[str, Any]] = []
        self.answers = [503]
        self._came = asyncio.Event()

    async def take(self, request: web.Request) -> web.Response:
        status = self.answers.pop() if self.answers else 200
        if status == 200:
            told = msgspec.json.decode(await request.read())
            for resource in told["resourceSpans"]:
                for scope in resource["scopeSpans"]:
                    self.spans += scope["spans"]
            self._came.set()
        return web.Response(status=status)

    async def named(self, name: str) -> dict[str, Any]:
        async with asyncio.timeout(20):
            while not (found := [span for span in self.spans if span["name"] == name]):
                self._came.clear()
                await self._came.wait()
        return found[0]


def attributes(span: dict[str, Any]) -> dict[str, str]:
    return {each["key"]: next(iter(each["value"].values())) for each in span["attributes"]}


async def test_a_job_is_a_trace_that_spans_of_its_task_join(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trace_exporter, "SEND_S", 0.02)
    collector, parents = Collector(), list[str]()
    app = web.Application()
    app.router.add_post("/v1/traces", collector.take)
    async with (
        TestServer(app) as server,
        local_node(tmp_path, traces_to=str(server.make_url("/")), traces_part=0.0) as url,
        Client(url) as client,
    ):
        tasks = Scheduler(url, name="shop")

        @tasks.task()
        async def resize(ctx: Context) -> None:
            parents.append(ctx.traceparent)
            raise OSError("no such photo")

        @tasks.task()
        async def calm() -> None:
            """Of those that succeed none is told of here."""

        async with Worker(tasks):
            await client.jobs.get((await client.submit("calm")).id, wait=20)
            job = await client.submit("resize", max_retries=1, retry={"base_seconds": 0.001})
            await client.jobs.get(job.id, wait=20)
        await tasks.close()
        whole, second = await collector.named("resize"), await collector.named("attempt 2")
    assert attributes(whole)["messaging.message.id"] == job.id
    assert whole["status"] == {"code": 2, "message": "no such photo"}
    assert "parentSpanId" not in whole
    assert second["parentSpanId"] == whole["spanId"]
    # The cluster samples no job in advance here, so the flags tell downstream not to sample.
    assert parents[1] == f"00-{whole['traceId']}-{second['spanId']}-00"
    names = [span["name"] for span in collector.spans]
    assert names == ["resize", "wait", "attempt 1", "wait", "attempt 2"]
    assert int(whole["startTimeUnixNano"]) <= int(second["startTimeUnixNano"])


def test_traceparent_flags_follow_the_clusters_sampling_rate() -> None:
    seed, below = traces.from_capabilities(
        ["columns", *traces.to_capabilities("ab", round(0.01 * traces.ALL))]
    )
    flags = [traces.traceparent(seed, job_id, 1, below)[-2:] for job_id in range(10_000)]
    assert seed == "ab"
    assert 50 < flags.count("01") < 200
    # A node that reports no threshold sends all traces.
    assert traces.from_capabilities(["traces=ab"]) == ("ab", traces.ALL)
    assert traces.from_capabilities(["columns"])[0] == ""


class Scripted:
    """Returns the given responses in order, and records the time of each request."""

    def __init__(self, *answers: tuple[int, dict[str, str], bytes]) -> None:
        self.answers, self.asked_s = [*answers], list[float]()

    async def send(self, *_: object, **__: object) -> Answer:
        self.asked_s.append(asyncio.get_running_loop().time())
        status, headers, body = self.answers.pop(0) if self.answers else (200, {}, b"")
        return Answer(status, headers, "application/json", body, False, "utf-8")

    async def close(self) -> None: ...


@virtual
async def test_the_exporter_backs_off_and_obeys_retry_after() -> None:
    rig = Rig()
    sender = trace_exporter.TraceExporter(rig.raft, Settings(traces_to="http://127.0.0.1:1"))
    collector = Scripted((503, {}, b""), (503, {}, b""), (429, {"Retry-After": "30"}, b""))
    sender._outgoing = cast(Any, collector)
    await rig.lead([sender])
    await rig.submit()
    await rig.proposer.propose(CancelJobs([1]))
    await asyncio.sleep(100)
    pauses = [b - a for a, b in pairwise(collector.asked_s)]
    assert len(pauses) == 3
    assert pauses[0] < pauses[1] < 30 <= pauses[2]
    assert sender.sent_total == 1
    await rig.resign()


@virtual
async def test_rejected_spans_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    rig = Rig()
    sender = trace_exporter.TraceExporter(rig.raft, Settings(traces_to="http://127.0.0.1:1"))
    refused = b'{"partialSuccess": {"rejectedSpans": "3", "errorMessage": "too old"}}'
    answers = [b'{"partialSuccess": {"rejectedSpans": "0"}}', refused, refused, b"{}", b"no JSON"]
    sender._outgoing = cast(Any, Scripted(*((200, {}, body) for body in answers)))
    await rig.lead([sender])
    for number in range(len(answers)):
        await rig.submit()
        await rig.proposer.propose(CancelJobs([number + 1]))
        await asyncio.sleep(2)
    told = [record.getMessage() for record in caplog.records if record.name == "quorate.traces"]
    assert told == [
        "the export of traces partly failed: "
        "the collector refuses some traces (3 of this request): too old"
    ]
    assert sender.sent_total == len(answers)
    await rig.resign()


@virtual
async def test_permanently_refused_traces_are_dropped_with_a_log_message(
    caplog: pytest.LogCaptureFixture,
) -> None:
    rig = Rig()
    sender = trace_exporter.TraceExporter(rig.raft, Settings(traces_to="http://127.0.0.1:1"))
    sender._outgoing = cast(Any, collector := Scripted((400, {}, b"")))
    await rig.lead([sender])
    await rig.submit()
    await rig.proposer.propose(CancelJobs([1]))
    await asyncio.sleep(100)
    assert len(collector.asked_s) == 1
    told = [record.getMessage() for record in caplog.records if record.name == "quorate.traces"]
    assert told == [
        "traces cannot be exported, so they are dropped: the collector responded with status 400"
    ]
    await rig.resign()


async def test_the_collector_gets_the_headers_and_a_redirect_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "Authorization=Basic%20YQ==, team = a%2Cb,")
    requests: list[web.Request] = []

    async def redirect(request: web.Request) -> web.Response:
        requests.append(request)
        return web.Response(status=307, headers={"Location": "/elsewhere"})

    app = web.Application()
    app.router.add_post("/{path:.*}", redirect)
    async with (
        TestServer(app) as server,
        local_node(tmp_path, traces_to=str(server.make_url("/"))) as url,
        Client(url) as client,
    ):
        await client.jobs.cancel((await client.submit("resize")).id)
        await asyncio.sleep(3 * trace_exporter.SEND_S)
    (request,) = requests
    assert request.headers["Authorization"] == "Basic YQ=="
    assert request.headers["team"] == "a,b"
    assert request.content_type == "application/json"


def test_the_headers_for_traces_replace_the_general_headers() -> None:
    environ = {"OTEL_EXPORTER_OTLP_HEADERS": "a=1", "OTEL_EXPORTER_OTLP_TRACES_HEADERS": "b=2"}
    assert collector_headers(environ) == {"b": "2"}


@pytest.mark.parametrize("text", ["s3cret", "key: s3cret==", "key=s3cret%0Ab", "=s3cret"])
def test_invalid_headers_are_refused_without_their_values(text: str) -> None:
    with pytest.raises(SettingsError, match="OTEL_EXPORTER_OTLP_HEADERS is invalid") as refusal:
        Settings.load(["--traces-to=http://127.0.0.1:1"], {"OTEL_EXPORTER_OTLP_HEADERS": text})
    assert "s3cret" not in str(refusal.value)

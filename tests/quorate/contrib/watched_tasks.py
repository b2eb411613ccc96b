"""A sample application that is instrumented with Sentry and OpenTelemetry, including its task
processes. Both write their data to files in WATCHED_FOLDER instead of sending it."""

import json
import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import sentry_sdk
from opentelemetry import baggage, trace
from opentelemetry.context import attach
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult
from sentry_sdk.transport import Transport

from quorate import Context, Handle, Retry, RetryLater, Scheduler, Worker
from quorate.integrations import opentelemetry
from quorate.integrations.sentry import QuorateIntegration, monitor
from quorate.testing import local_node

log = logging.getLogger("shop")


def told(kind: str) -> list[dict[str, Any]]:
    """Returns all items of this kind that any process has written."""
    files = Path(os.environ["WATCHED_FOLDER"]).glob(f"{kind}-*")
    return [json.loads(line) for file in files for line in file.read_text().splitlines()]


def tell(kind: str, item: Any) -> None:
    path = Path(os.environ["WATCHED_FOLDER"], f"{kind}-{os.getpid()}")
    with path.open("a") as file:
        file.write(json.dumps(item, default=str) + "\n")


class ToFile(Transport):
    def capture_envelope(self, envelope: Any) -> None:
        for item in envelope.items:
            if (event := item.get_event()) is not None:
                tell("event", event)
            elif item.type == "check_in":
                tell("checkin", item.payload.json)
            elif item.type == "span":
                for span in item.payload.json["items"]:
                    tell("sentry", span)


class SpansToFile(SpanExporter):
    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        for span in spans:
            tell("span", json.loads(span.to_json()))
        return SpanExportResult.SUCCESS


sentry_sdk.init(
    "http://key@127.0.0.1/1",
    transport=ToFile,
    traces_sample_rate=1.0,
    auto_enabling_integrations=False,  # They would import every installed framework.
    integrations=[QuorateIntegration()],
)
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(SpansToFile()))
opentelemetry.instrument(tracer_provider=provider, baggage=["tenant"])
tracer = trace.get_tracer("shop", tracer_provider=provider)

app = Scheduler(name="shop")
SOON = Retry(base_seconds=0.01)


def _work(how: str, context: Context) -> str:
    tell("baggage", {"task": context.name, **baggage.get_all()})
    log.info("works %s", how)
    with tracer.start_as_current_span("inner"):
        if how == "fails" or (how == "recovers" and context.attempt == 1):
            raise ValueError(f"it {how}")
    if how == "waits" and context.attempt == 1:
        raise RetryLater(0, "not yet")
    return how


@app.task(queue="mail", max_retries=1, retry=SOON)
async def in_loop(how: str, ctx: Context) -> str:
    return _work(how, ctx)


@app.task(queue="mail", max_retries=1, retry=SOON)
def in_thread(how: str, ctx: Context) -> str:
    return _work(how, ctx)


@app.task(queue="mail", max_retries=1, retry=SOON, kind="process")
@monitor("process")
def in_process(how: str, ctx: Context) -> str:
    if how == "crashes":
        os._exit(3)
    return _work(how, ctx)


@app.task(max_retries=0)
def takes_number(number: int) -> int:
    return number


@app.task(max_retries=0)
def crashes_worker() -> None:
    os._exit(3)


async def play() -> None:
    """Runs the sample jobs. Call it in a separate process, as Sentry patches many libraries."""
    async with local_node() as url:
        app.use_nodes(url)
        async with Worker(app):
            attach(baggage.set_baggage("tenant", "red"))
            with tracer.start_as_current_span("request"):
                for task in (in_loop, in_thread, in_process):
                    for how in ("works", "recovers", "waits", "fails"):
                        await _end(await task.submit(how))
                await _end(await in_process.submit("crashes", max_retries=0))
                await _end(await app.client.submit("takes_number", "text"))
        await app.close()
    sentry_sdk.flush()


async def _end(job: Handle[Any]) -> None:
    view = await job.wait(30)
    tell("job", {"id": job.id, "name": view.name, "payload": view.payload, "status": view.status})

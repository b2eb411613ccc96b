"""Work that an event, a webhook, a schedule or a template starts."""

import base64
import hmac
import json
import time
from datetime import date, timedelta
from typing import Any

from bench.breadth.application import app
from bench.breadth.interfaces import Http, Sdk
from bench.breadth.workload import SDK, Interface, Run, Setup, expect, workload
from quorate import Context

SIGNING_KEY = b"a key for the benchmark's webhooks"
BODY_COUNTS = {100: 80, 50_000: 40}


@app.task()
async def body_length(event: str, body: dict[str, Any]) -> int:
    return len(body["text"])


async def _expect_outputs(sdk: Sdk, tag: str, outputs: list[int]) -> None:
    expect([job.output for job in await sdk.jobs(tag=tag)], outputs)


@workload("events.rule", "event", BODY_COUNTS, SDK, also_on=[Setup.THREE_NODES])
async def rule(run: Run, sdk: Sdk) -> None:
    job = {"name": "body_length", "tags": [run.token]}
    await sdk(sdk.client.rules.set(run.token, event=f"{run.token}:*", job=job))
    with run.timed(run.count):
        for number in range(run.count):
            await sdk(sdk.client.events.send(f"{run.token}:{number}", {"text": "x" * run.size}))
        await sdk.drain()
    await _expect_outputs(sdk, run.token, [run.size] * run.count)
    await sdk(sdk.client.rules.delete(run.token))


@app.task()
async def wait_for_event(name: str, ctx: Context) -> int:
    return (await ctx.event(name, timeout="1h")).payload


@workload("events.wait", "function", {1: 25, 200: 1}, SDK)
async def wait(run: Run, sdk: Sdk) -> None:
    """The size is the number of functions that wait for the same event."""
    results = []
    with run.timed(run.count * run.size):
        for number in range(run.count):
            name = f"{run.token}:{number}"
            jobs = await sdk.submit_many(wait_for_event, [name] * run.size)
            await sdk(sdk.client.events.send(name, 7))
            results += [await sdk(job.result()) for job in jobs]
    expect(results, [7] * run.size * run.count)


def _signed(delivery: str, body: bytes) -> dict[str, str]:
    """Returns the headers of Standard Webhooks."""
    now = str(int(time.time()))
    digest = hmac.digest(SIGNING_KEY, f"{delivery}.{now}.".encode() + body, "sha256")
    signature = f"v1,{base64.b64encode(digest).decode()}"
    return {"webhook-id": delivery, "webhook-timestamp": now, "webhook-signature": signature}


@workload(
    "webhooks.delivery", "delivery", BODY_COUNTS, [Interface.HTTP], also_on=[Setup.THREE_NODES]
)
async def webhook(run: Run, http: Http) -> None:
    secret = f"whsec_{base64.b64encode(SIGNING_KEY).decode()}"
    job = {"name": "body_length", "tags": [run.token]}
    hook = http.sdk.client.hooks.set(run.token, sender="standard", secret=secret, job=job)
    body = json.dumps({"type": "invoice.paid", "text": "x" * run.size}).encode()
    deliveries = [_signed(f"delivery-{number}", body) for number in range(run.count)]
    with run.timed(run.count):
        for headers in deliveries:
            http.send("POST", hook.path, body, headers)
        await http.sdk.drain()
    await _expect_outputs(http.sdk, run.token, [run.size] * run.count)


@workload("schedules.put", "schedule", {1: 40}, SDK)
async def put(run: Run, sdk: Sdk) -> None:
    """Creates, triggers and deletes a schedule."""
    schedules = sdk.client.schedules
    with run.timed(run.count):
        for _ in range(run.count):
            await sdk(schedules.put(run.token, "double", "0 0 1 1 *", payload=1, tags=[run.token]))
            await sdk(schedules.trigger(run.token))
            await sdk(schedules.delete(run.token))
        await sdk.drain()
    await _expect_outputs(sdk, run.token, [2] * run.count)


@workload("schedules.backfill", "run", {200: 1})
async def backfill(run: Run, sdk: Sdk) -> None:
    schedules = sdk.client.schedules
    await schedules.put(run.token, "double", "0 0 * * *", payload=1, tags=[run.token])
    first = date(2020, 1, 1)
    last = first + timedelta(days=run.size - 1)

    async def has_run_all() -> bool:
        return (
            await schedules.backfill_progress(run.token, started.backfill_id)
        ).status == "finished"

    with run.timed(run.size):
        started = await schedules.backfill(
            run.token, first, last, max_parallel=50, per_minute=60_000
        )
        await sdk.until(has_run_all)
        await sdk.drain()
    await _expect_outputs(sdk, run.token, [2] * run.size)
    await schedules.delete(run.token)


@workload("templates.run", "job", {100: 100, 20_000: 50}, SDK)
async def template(run: Run, sdk: Sdk) -> None:
    templates = sdk.client.templates
    job = {"name": "length", "payload": {"$param": "text"}}
    await sdk(templates.set(run.token, job=job, parameters={"text": {"type": "string"}}))
    lengths = []
    with run.timed(run.count):
        for _ in range(run.count):
            handle = await sdk(templates.submit(run.token, {"text": "x" * run.size}))
            lengths.append(await sdk(handle.result()))
    expect(lengths, [run.size] * run.count)

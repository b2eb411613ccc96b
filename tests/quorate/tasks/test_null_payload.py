"""Tests that a null payload becomes None, and an omitted one becomes the parameter's default."""

import argparse
import asyncio
import json
import sys
from pathlib import Path
from typing import Any, Literal

import aiohttp
import pytest
from msgspec import Raw
from observed_nodes import ObservedCluster, simulation

from quorate import Batch, Context, Scheduler, Worker
from quorate.cli.command_line import build_parser
from quorate.cli.jobs import submit
from quorate.cli.schedules import flags
from quorate.errors import PayloadInvalid
from quorate.testing import eager, local_node, run_task
from quorate.wire.parsing.encoded_attributes import (
    EXPLICIT_NULL,
    NO_PAYLOAD,
    mark_explicit_null,
)

pytestmark = pytest.mark.usefixtures("forked")

MODULE = """
from quorate import Scheduler

app = Scheduler(name="shop")

@app.task(kind="process")
def shown(x: int | None = 5) -> int | None:
    return x
"""


def test_only_an_explicit_null_is_marked() -> None:
    assert (mark_explicit_null(b"null"), mark_explicit_null(b'"null"')) == (
        EXPLICIT_NULL,
        b'"null"',
    )
    assert json.loads(EXPLICIT_NULL) is json.loads(NO_PAYLOAD) is None


async def test_null_is_none_if_the_annotation_allows_none() -> None:
    scheduler = Scheduler("http://127.0.0.1:1", name="shop")

    @scheduler.task()
    async def perhaps(x: int | None = 5) -> int | None:
        return x

    @scheduler.task()
    async def number(x: int = 5) -> int:
        return x

    @scheduler.task()
    async def needed(x: int | None) -> int | None:
        return x

    @scheduler.task()
    async def anything(x=5):  # type: ignore[no-untyped-def]
        return x

    @scheduler.task()
    async def pair(a: int = 1, b: int = 2) -> int:
        return a + b

    @scheduler.task()
    async def nothing() -> None: ...

    assert (await run_task(perhaps), await run_task(perhaps, None)) == (5, None)
    assert await run_task(number) == 5
    with pytest.raises(PayloadInvalid, match="`x` does not accept None"):
        await run_task(number, None)
    assert (await run_task(needed), await run_task(needed, None)) == (None, None)
    assert (await run_task(anything), await run_task(anything, None)) == (5, None)
    assert (await run_task(pair), await run_task(pair, None)) == (3, 3)
    assert (await run_task(nothing), await run_task(nothing, None)) == (None, None)


async def test_none_from_python_never_selects_the_default() -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def export(limit=7):  # type: ignore[no-untyped-def]
        return limit

    @app.task()
    async def number(limit: int = 7) -> None: ...

    @app.task()
    async def call(ctx: Context) -> Any:
        return await ctx.call("export", export, None)

    @app.task(batch=Batch(10, 1))
    async def batched(limits: list[int | None]) -> None: ...

    assert batched.job(None).payload == Raw(b"null")
    with eager(app):
        jobs = [
            await export.submit(None),
            await export.submit(limit=None),
            await export.submit(payload=None),
            await app.submit("export", None),
            await call.submit(),
            *await app.submit_many([export.job(None), ("export", None)]),
            *await export.submit_many([None, None]),
        ]
        assert [await job.result() for job in jobs] == [None] * 9
        for job in (await export.submit(), await app.client.submit("export", None)):
            assert await job.result() == 7
        with pytest.raises(PayloadInvalid, match="`limit` does not accept None"):
            await number.submit(None)


@simulation()
async def test_none_reaches_a_workflow_and_a_schedule(cluster: ObservedCluster) -> None:
    app, received = cluster.app, []
    flow = app.workflow("nightly")

    @app.every("1h", id="task", payload=None)
    @app.task()
    async def export(limit=7):  # type: ignore[no-untyped-def]
        received.append(limit)

    flow.task()(export)
    app.every("1h", id="flow", payload=None)(flow)
    await cluster.start_worker()
    await flow.submit(None)
    await flow.submit(payload=None)
    await asyncio.sleep(5)
    for schedule_id in ("task", "flow"):
        await app.client.schedules.trigger(schedule_id)
    await asyncio.sleep(5)
    await flow.submit()
    await asyncio.sleep(5)
    assert received == [None] * 4 + [7]


async def _told(url: str, path: str, body: Any) -> Any:
    async with (
        aiohttp.ClientSession() as session,
        session.post(url + path, json=body) as answer,
    ):
        assert answer.status in (200, 201), await answer.text()
        return await answer.json()


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_null_arrives_whichever_way_it_goes(protocol: Literal["stream", "poll"]) -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)

        @app.task()
        async def shown(x: int | None = 5) -> int | None:
            return x

        @app.task(max_retries=0)
        async def strict(x: int | None = 5) -> str:
            if x is not None:
                raise ValueError(str(x))
            return "none"

        async def output(job_id: str) -> Any:
            return await app.handle(job_id).result(60)

        async with Worker(app, protocol=protocol, slots=8):
            bare = {"name": "shown"}
            null = {**bare, "payload": None}
            both = {"jobs": [*[bare, null] * 5]}
            assert await output((await _told(url, "/v1/jobs", bare))["job_id"]) == 5
            first = (await _told(url, "/v1/jobs", null))["job_id"]
            assert await output(first) is None
            ids = (await _told(url, "/v1/jobs/batch", both))["ids"]
            assert [await output(job_id) for job_id in ids] == [5, None] * 5
            assert await output((await app.client.jobs.clone(first)).job_id) is None
            for handle, expected in [
                (await shown.submit(), 5),
                (await shown.submit(None), None),
                (await app.submit("shown"), 5),
                (await app.client.submit("shown", None), None),
                *zip(
                    await app.submit_many([("shown", None), {"name": "shown"}]),
                    (None, 5),
                    strict=True,
                ),
            ]:
                assert await handle.result(60) == expected

            schedules = app.client.schedules
            await schedules.put("with", "shown", "0 0 1 1 *", payload=None)
            await schedules.put("without", "shown", "0 0 1 1 *")
            await schedules.change("with", queue="default", max_retries=1)
            await schedules.change("without", queue="default", max_retries=1)
            assert await output(await schedules.trigger("with") or "") is None
            assert await output(await schedules.trigger("without") or "") == 5
            assert (
                await output(await schedules.trigger("without", payload=Raw(b"null")) or "") is None
            )

            for again in ("retry", "replay"):
                failed = await strict.submit()
                assert (await failed.wait(60)).status == "failed"
                if again == "retry":
                    await app.client.jobs.retry(failed.id, payload=Raw(b"null"))
                else:
                    await app.client.dlq.replay([failed.id], payload=Raw(b"null"))
                assert await failed.result(60) == "none"
        await app.close()


@pytest.mark.real
async def test_null_reaches_a_function_in_a_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "null_tasks.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    import null_tasks  # type: ignore[import-not-found]

    assert await run_task(null_tasks.shown) == 5
    assert await run_task(null_tasks.shown, None) is None
    del sys.modules["null_tasks"]


def test_flags_tell_null_from_nothing() -> None:
    parser = build_parser()
    bare, null = (parser.parse_args(["submit", "t", *more]) for more in ([], ["--payload", "null"]))
    assert b"payload" not in submit._request(bare).to_json()
    assert b'"payload":null' in submit._request(null).to_json()
    assert flags.fields(argparse.Namespace(payload="null")) == {"payload": Raw(b"null")}

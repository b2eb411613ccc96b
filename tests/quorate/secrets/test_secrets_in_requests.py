"""A job cannot store its own secret through a request or a step's result."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from quorate import BeginAgain, Context, JobFailed, Scheduler, Secret, Worker
from quorate.application.attempts.job_secrets import JobSecrets
from quorate.errors import PayloadInvalid
from quorate.testing import local_node

TOKEN = "q7Rw2LxP9vKd4TzB8mYc1HsN"
KEY: Any = Secret("token")


@pytest.fixture
async def app(tmp_path: Path) -> AsyncIterator[Scheduler]:
    async with local_node(encryption_key="ab" * 32) as url:
        app = Scheduler(url, name="shop", large_outputs=(tmp_path / "store").as_uri())
        await app.client.upgrade()
        await app.client.secrets.set("token", TOKEN, tasks=["*"])
        yield app
        await app.close()


async def stored(app: Scheduler) -> str:
    """Returns all jobs with their steps, as a submitter reads them."""
    paths = [f"/v1/jobs/{job.id}" async for job in app.client.jobs.iterate()]
    paths += [f"{path}/steps" for path in paths]
    return repr([await app.client.transport.json("GET", path) for path in paths])


async def until_stored(app: Scheduler, text: str) -> None:
    for _ in range(300):
        if text in await stored(app):
            return
        await asyncio.sleep(0.1)
    pytest.fail(f"no job has {text!r}")


@pytest.mark.in_ci
@pytest.mark.parametrize(
    "way",
    ["submit", "many", "large", "metadata", "workflow", "event", "message", "call", "ask", "again"],
)
async def test_a_request_with_the_secret_is_refused(
    app: Scheduler, tmp_path: Path, way: str
) -> None:
    @app.task(queue="elsewhere")
    async def child(text: str) -> None: ...

    @app.task()
    async def leak(ctx: Context, key: str) -> None:
        if way == "again":
            raise BeginAgain({"key": key})
        await {
            "submit": lambda: child.submit(key),
            "many": lambda: app.client.submit_many([child.job("a"), child.job(key)]),
            "large": lambda: child.submit(key + "x" * 2_000_000),
            "metadata": lambda: app.client.submit("child", {"text": ""}, metadata={"key": key}),
            "workflow": lambda: app.chain(child.job(key), child).submit(),
            "event": lambda: app.client.events.send("paid", {"key": key}),
            "message": lambda: app.client.messages.send(ctx.job_id, key),
            "call": lambda: ctx.call("child", child, f"Bearer {key}"),
            "ask": lambda: ctx.confirm(f"Use {key}?", timeout=1),
        }[way]()

    async with Worker(app, queues=["default"]):
        with pytest.raises(JobFailed, match="contains a secret"):
            await (await leak.submit(KEY)).result(30)
    assert TOKEN not in await stored(app)
    assert [job.name async for job in app.client.jobs.iterate()] == ["leak"]
    assert not [path for path in tmp_path.glob("store/**") if path.is_file()]


@pytest.mark.in_ci
@pytest.mark.parametrize(
    "way",
    [
        *("call", "ask", "step", "step of another type", "submit", "submit in step", "again"),
        *("name of a step", "name of a sleep", "name of an event", "topic"),
    ],
)
async def test_a_function_that_has_begun_stops_without_undos(app: Scheduler, way: str) -> None:
    undone: list[int] = []

    @app.task()
    async def child(text: str) -> None: ...

    async def submit(key: str) -> None:
        await child.submit(key)

    @app.task()
    async def leak(ctx: Context, key: str) -> None:
        await ctx.with_options(undo=undone.append).run("charge", lambda: 1)
        if way == "again":
            raise BeginAgain({"key": key})
        await {
            "call": lambda: ctx.call("child", child, key),
            "ask": lambda: ctx.confirm(f"Use {key}?", timeout=1),
            "submit": lambda: child.submit(key),
            "submit in step": lambda: ctx.run("submit", submit, key),
            "step": lambda: ctx.run("login", lambda: {"token": key}),
            "step of another type": lambda: ctx.run("login", lambda: [key, datetime.now(UTC)]),
            "name of a step": lambda: ctx.run(("get", f"/orders?token={key}"), int),
            "name of a sleep": lambda: ctx.sleep(key, 1),
            "name of an event": lambda: ctx.event(f"paid:{key}", timeout=1),
            "topic": lambda: ctx.receive(key, timeout=1),
        }[way]()

    async with Worker(app):
        job = await leak.submit(KEY)
        await until_stored(app, "'charge'")
        await asyncio.sleep(5)
        assert await job.status() not in ("failed", "completed")
        assert "contains a secret" in await stored(app) + repr(await app.client.jobs.why(job.id))
    assert TOKEN not in await stored(app)
    assert not undone


@pytest.mark.usefixtures("quick_suspension")
async def test_a_call_that_an_earlier_release_has_saved_is_replayed(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    @app.task(queue="later")
    async def size(text: str) -> int:
        return len(text)

    @app.task()
    async def parent(ctx: Context, key: str) -> int:
        first = await ctx.call("size", size, await ctx.run("read", lambda: key))
        await ctx.sleep("rest", "5s")
        return first

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(JobSecrets, "refuse", lambda *_: None)
        async with Worker(app, queues=["default"]):
            job = await parent.submit(KEY)
            await until_stored(app, "'later'")
    async with Worker(app, queues=["default"]):
        await asyncio.sleep(5)
        async with Worker(app, queues=["later"]):
            assert await job.result(60) == len(TOKEN)


async def test_references_and_the_jobs_of_other_submitters_pass(app: Scheduler) -> None:
    has_met = asyncio.Barrier(2)

    @app.task()
    async def size(text: str) -> int:
        return len(text)

    @app.task()
    async def parent(ctx: Context, key: str, text: str) -> int:
        await has_met.wait()
        child = await size.submit(KEY if key else text[::-1])  # Both share one request.
        await app.client.secrets.set("copy", key or "no secret at all", tasks=["size"])
        return await child.result(30)

    async with Worker(app):
        jobs = [await parent.submit(KEY, ""), await parent.submit("", TOKEN[::-1])]
        assert [await job.result(30) for job in jobs] == [len(TOKEN)] * 2


class WarehouseClosed(Exception):
    """Its name has the password of the next test, as a project's package may have."""


@pytest.mark.usefixtures("quick_suspension")
async def test_a_step_error_is_masked_but_keeps_its_class(app: Scheduler) -> None:
    await app.client.secrets.set("db", f"redis://:Warehouse@cache/{TOKEN}", tasks=["*"])

    def connect() -> None:
        raise WarehouseClosed(f"no route to /{TOKEN}")

    @app.task(max_retries=0)
    async def order(ctx: Context, url: str) -> str:
        try:
            await ctx.run("connect", connect)
        except WarehouseClosed:
            await ctx.sleep("pause", "5s")  # The replay restores the saved error.
            return "handled"
        return "connected"

    async with Worker(app):
        assert await (await order.submit(Secret("db"))).result(300) == "handled"
    assert TOKEN not in await stored(app)


@pytest.mark.parametrize(
    ("secret", "text"),
    [
        ("postgresql://app:password@db/shop", '{"name": "reset_password", "kind": "password"}'),
        ("postgresql://app:analytics@db/shop", '["analytics", "analytics/a.csv"]'),
        ("postgresql://app:12345678@db/shop", '{"order": 12345678}'),
        ("password", '{"name": "reset_password", "text": "Your password has changed"}'),
        ("20270108", '"exports/20270108.csv"'),
        ("test", '"test"'),
        (f"postgresql://app:{TOKEN}@db.internal/analytics", '["db.internal", "analytics"]'),
        (TOKEN, "not JSON"),
        (f'{{"access_key_id": "{TOKEN}", "key": "x"}}', f'"https://s3/a?Credential={TOKEN}"'),
        (f"ClientId={TOKEN};Password=x", f'"/clients/{TOKEN}/vm"'),
    ],
)
def test_a_common_value_is_not_taken_for_the_secret(secret: str, text: str) -> None:
    JobSecrets([secret]).refuse(text.encode(), "request")


@pytest.mark.parametrize(
    ("secret", "text"),
    [
        ("sunshine", '{"key": "sunshine"}'),
        (f'{{"client_id": "shop", "api_key": "{TOKEN}"}}', f'"{TOKEN}"'),
        ("postgresql://app:sunshine@db/shop", '"dsn=postgresql://app:sunshine@db/shop"'),
        ("postgresql://app:correct-horse@db/shop", '"password=correct-horse"'),
    ],
)
def test_a_weak_secret_is_refused_too(secret: str, text: str) -> None:
    with pytest.raises(PayloadInvalid, match="contains a secret"):
        JobSecrets([secret]).refuse(text.encode(), "request")

"""Data that a program reads arrives unchanged, or its job fails. Masking never changes it."""

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorate import Context, JobFailed, Scheduler, Secret, Worker
from quorate.application.attempts.job_secrets import JobSecrets
from quorate.errors import PayloadInvalid
from quorate.testing import local_node

PASSWORD = "Zx81kkq0PPa7"
SECRETS = {
    "url": f"postgresql://app:{PASSWORD}@db.internal/analytics",
    "json": json.dumps({"password": PASSWORD, "stage": "production", "account": "10203040"}),
}
DATA = ["analytics/2027/a.csv", "engine: postgresql", "production", 10203040]
TOKEN = "q7Rw2LxP9vKd4TzB8mYc1HsN"
PEM = f"-----BEGIN PRIVATE KEY-----\n{TOKEN}+a/1\n{TOKEN[::-1]}==\n-----END PRIVATE KEY-----\n"


@pytest.fixture
async def app() -> AsyncIterator[Scheduler]:
    async with local_node(encryption_key="ab" * 32) as url:
        app = Scheduler(url, name="shop")
        await app.client.upgrade()
        for name, value in SECRETS.items():
            await app.client.secrets.set(name, value, tasks=["*"])
        yield app
        await app.close()


async def test_data_that_resembles_a_secret_arrives_unchanged(app: Scheduler) -> None:
    @app.task(max_retries=1)
    async def resume(ctx: Context, keys: list[str], data: list[Any]) -> Any:
        if ctx.last_checkpoint is None:
            ctx.checkpoint(data)
            raise OSError("try again")
        return ctx.last_checkpoint

    @app.task()
    async def tell(ctx: Context, keys: list[str], data: list[Any]) -> None:
        await ctx.send(data)
        await ctx.publish("files", data)

    async with Worker(app):
        for keys, data in ([Secret("url"), Secret("json")], DATA), ([], [*DATA, PASSWORD]):
            assert await (await resume.submit(keys, data)).result(60) == data
            job = await tell.submit(keys, data)
            await job.result(60)
            assert [each async for each in job.stream()] == [data]
            assert await job.state("files") == data


@pytest.mark.parametrize("place", ["result", "checkpoint", "stream chunk", "state"])
async def test_data_with_the_jobs_own_secret_fails_the_job_once(app: Scheduler, place: str) -> None:
    attempts = []

    @app.task(max_retries=3)
    async def leak(ctx: Context, key: str, is_whole: bool) -> str:
        attempts.append(ctx.attempt)
        text = f"token={key if is_whole else PASSWORD}"
        if place == "checkpoint":
            ctx.checkpoint(text)
        elif place == "stream chunk":
            await ctx.send(text)
        elif place == "state":
            await ctx.publish("link", text)
        return text if place == "result" else ""

    async with Worker(app):
        for name, is_whole in ("url", True), ("url", False), ("json", False):
            job = await leak.submit(Secret(name), is_whole)
            with pytest.raises(JobFailed, match=f"{place}.* contains a secret"):
                await job.result(60)
            assert PASSWORD not in repr(await app.client.jobs.get(job.id))
    assert attempts == [1, 1, 1]


async def test_a_refused_result_is_not_saved_and_does_not_reach_the_next_job(
    app: Scheduler,
) -> None:
    calls = []

    @app.task()
    async def link(key: str) -> str:
        calls.append("link")
        return f"https://files.example/a?token={key}"

    @app.task()
    async def fetch(url: str) -> None:
        calls.append(url)

    async with Worker(app):
        run = await app.chain(link.job(Secret("url")), fetch).submit()
        view = await app.client.workflows.get(run.id, wait=2)
        (job,) = [each async for each in app.client.jobs.iterate(name="link")]
        steps = await app.client.transport.json("GET", f"/v1/jobs/{job.id}/steps")
    shown = repr((view, job, steps))
    assert "contains a secret" in shown
    assert PASSWORD not in shown
    assert calls == ["link"]


@pytest.mark.real
async def test_the_output_of_a_command_is_masked(app: Scheduler) -> None:
    shell = {"command": 'echo "$KEY" | cut -d \\" -f 4', "env": {"KEY": Secret("json")}}
    async with Worker(app, built_in=["command"]):
        output = await (await app.submit("command", shell)).result(60)
    assert output["stdout"] == "(hidden)\n"


@pytest.mark.parametrize(
    ("secret", "data"),
    [
        (PEM, PEM.splitlines()),
        (PEM, "".join(PEM.splitlines()[1:-1])),
        (json.dumps({"pem": PEM}), PEM.splitlines()[2]),
        (json.dumps({"SECRET_KEY_BASE": "9f86d081884c7d65"}), "9f86d081884c7d65"),
        (json.dumps({"AccessKeyId": "AKIAIOSFODNNXEXAMPLE"}), "AKIAIOSFODNNXEXAMPLE"),
        (json.dumps({"cookie": f"session={PASSWORD}"}), PASSWORD),
        (json.dumps({"connection_string": "Server=x;Password=sunshine"}), "sunshine"),
        (json.dumps({"password": "open sesame", "again": {"pwd": "open sesame"}}), "open sesame"),
        ("host=db user=app password=sunshine", {"password": "sunshine"}),
        ("host=db password='open sesame'", "open sesame"),
        ("postgresql://app:sunshine@db/x", "sunshine"),
        (f"Bearer {TOKEN}", TOKEN),
        (f"https://api.example/v1?sig={TOKEN}", f"https://api.example/v1?page=2&sig={TOKEN}"),
        (f"https://hooks.example/services/{TOKEN}", f"/services/{TOKEN}"),
        (f"sk_live_{TOKEN}", f"request failed with key sk_live_{TOKEN}"[:52]),
        (f"sk_live_{TOKEN}", f"{TOKEN[4:]} was refused"),
    ],
)
def test_a_credential_from_inside_a_secret_is_refused(secret: str, data: Any) -> None:
    with pytest.raises(PayloadInvalid, match="contains a secret"):
        JobSecrets([secret]).checked(json.dumps(data).encode(), "result")


SETTINGS = {
    "region": "northamerica-northeast1",
    "bucket": "acme-analytics-exports-2027",
    "project_key": "PLATFORM",
    "key": "exports/daily",
    "database": "SalesReports",
    "host": "db.c9akciq32xyz.rds.example.com",
}


@pytest.mark.parametrize(
    ("secret", "data"),
    [
        (json.dumps({**SETTINGS, "token": TOKEN}), SETTINGS),
        (json.dumps({"user": "postgres", "password": "postgres"}), "postgresql 16"),
        (f"postgresql://app7x9k2:{PASSWORD}@pg7x9k2m/analytics", ["app7x9k2", "pg7x9k2m"]),
        ("postgresql://app:analytics-pw@db.internal/analytics", "db.internal/analytics"),
        (f"host=db.internal user=reporting password={PASSWORD}", "host=db.internal user=reporting"),
        (f"eyJhbGciOiJIUzI1NiJ9.{TOKEN}", "eyJhbGciOiJIUzI1NiJ9.another"),
    ],
)
def test_a_name_from_inside_a_secret_is_stored(secret: str, data: Any) -> None:
    text = json.dumps(data).encode()
    assert JobSecrets([secret]).checked(text, "result") == text


@pytest.mark.parametrize(
    ("data", "path"),
    [
        (TOKEN, "$"),
        ({"count": 1, "rows": ["a", {"link": TOKEN}]}, "$.rows[1].link"),
        ({"rows": {TOKEN: TOKEN}}, "$.rows.(hidden)"),
    ],
)
def test_a_refusal_says_where_the_secret_is(data: Any, path: str) -> None:
    with pytest.raises(PayloadInvalid) as refusal:
        JobSecrets([TOKEN]).checked(json.dumps(data).encode(), "result")
    assert f" at `{path}`," in str(refusal.value)
    assert TOKEN not in str(refusal.value)

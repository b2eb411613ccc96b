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
PUBLIC_ID = "AC3f9a1c7e5b2d48f0a6c1e9b7d3f5a2c4"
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
        (PEM, PEM),
        (json.dumps({"private_key": PEM}), PEM),
        (json.dumps({"SecretAccessKey": TOKEN}), TOKEN),
        (f"aws_secret_access_key = {TOKEN}", TOKEN),
        (json.dumps({"connection_string": "Server=x;Password=sunshine"}), "sunshine"),
        (json.dumps({"password": "open sesame", "again": {"pwd": "open sesame"}}), "open sesame"),
        ("host=db user=app password=sunshine", {"password": "sunshine"}),
        ("host=db password='open sesame'", "open sesame"),
        ("postgresql://app:sunshine@db/x", "sunshine"),
        (f"https://api.example/v1?token={TOKEN}", f"https://api.example/v1?page=2&token={TOKEN}"),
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
    "secret",
    [
        json.dumps({"account_sid": PUBLIC_ID, "auth_token": TOKEN}),
        json.dumps({"access_key_id": PUBLIC_ID, "secret_access_key": TOKEN}),
        json.dumps({"bucket": PUBLIC_ID, "password": TOKEN}),
        f"client_id={PUBLIC_ID}&client_secret={TOKEN}",
        f"{PUBLIC_ID}:{TOKEN}",
        f"https://api.example/accounts/{PUBLIC_ID}?token={TOKEN}",
    ],
)
def test_a_public_id_from_inside_a_secret_is_stored(secret: str) -> None:
    text = json.dumps([PUBLIC_ID, f"https://api.example/accounts/{PUBLIC_ID}"]).encode()
    assert JobSecrets([secret]).checked(text, "result") == text
    JobSecrets([secret]).refuse(text, "result")


def test_the_output_of_a_built_in_task_keeps_an_id_but_not_a_password() -> None:
    url = f"https://app:{PASSWORD}@api.example/{PUBLIC_ID}/messages"
    secrets = JobSecrets([url], is_built_in=True)
    output = secrets.checked(json.dumps([PUBLIC_ID, PASSWORD]).encode(), "result")
    assert json.loads(output) == [PUBLIC_ID, "(hidden)"]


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

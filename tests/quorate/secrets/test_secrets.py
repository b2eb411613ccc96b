"""Secrets reach the jobs that refer to them, and nothing else."""

import html
import io
import json
import logging
import secrets
from base64 import b64encode, encodebytes
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from left_on_disk import pieces

from quorate import Client, Context, JobFailed, Scheduler, Secret, Worker, outside_tenant
from quorate.application.attempts.exception_reports import traceback_for_log
from quorate.application.attempts.log_and_print_capture import StdoutTee, capture_logs
from quorate.clients.texts.log_masking import register_log_mask
from quorate.clients.texts.logging_setup import JsonLogFormatter
from quorate.clients.texts.secret_masking import HIDDEN, SECRETS_MAX, SecretMask
from quorate.errors import QuorateError, ValidationError
from quorate.testing import local_node

KEY = "ab" * 32
SEEN = "what-everybody-may-read"
logger = logging.getLogger("shop")  # of the application
PLANTED = "planted"  # Starts every text that must not be found on disk or in logs.


@asynccontextmanager
async def scheduler(url: str, **options: Any) -> AsyncIterator[Scheduler]:
    app = Scheduler(url, name="shop", **options)
    try:
        yield app
    finally:
        await app.close()


@pytest.mark.real
@pytest.mark.parametrize("count", [20, pytest.param(1_000, marks=pytest.mark.nightly)])
async def test_secrets_reach_jobs_and_no_disk(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, count: int
) -> None:
    values = {f"s{n}": f'{PLANTED}{secrets.token_hex(16)}"/\u00e4{n}' for n in range(count)}
    asked: list[str | None] = []

    async def hook(request: web.Request) -> web.Response:
        asked.append(request.headers.get("Authorization"))
        return web.Response(status=400, text=f"no, {asked[-1]}")

    server = TestServer(web.Application())
    server.app.router.add_get("/", hook)
    async with (
        server,
        local_node(tmp_path / "data", encryption_key=KEY) as url,
        scheduler(url) as app,
    ):

        @app.task(max_retries=0)
        async def tell(ctx: Context, value: str, fails: bool = False) -> list[str]:
            assert value in {f"<{each}>" for each in values.values()}
            ctx.log(SEEN, value)
            logger.warning("%s was given", value)
            try:
                raise KeyError(value)
            except KeyError:
                logger.exception("this is in the traceback alone")
            ctx.progress(0.5, value)
            if fails:
                raise ValueError(value)
            return [SEEN]

        await app.client.upgrade()  # A slow node may not have upgraded itself yet.
        for name, value in values.items():
            await app.client.secrets.set(name, value, tasks=["*"])
        assert [each.name for each in await app.client.secrets.list()] == sorted(values)
        async with Worker(app, slots=4, built_in=["command", "http"]):
            for job in await tell.submit_many([{"value": f"<{Secret(name)}>"} for name in values]):
                assert await job.result(60) == [SEEN]
            with pytest.raises(JobFailed, match=r"^<\(hidden\)>$"):
                await (await tell.submit(f"<{Secret('s1')}>", fails=True)).result(60)
            shell = {"command": 'echo "$KEY"', "env": {"KEY": Secret("s2")}}
            output = await (await app.submit("command", shell)).result(60)
            assert output["stdout"] == f"{HIDDEN}\n"
            call = {
                "url": str(server.make_url("/")),
                "headers": {"Authorization": f"Bearer {Secret('s3')}"},
            }
            with pytest.raises(JobFailed, match=r"answered 400: no, Bearer \(hidden\)"):
                await (await app.submit("http", call)).result(60)
            with pytest.raises(JobFailed, match="there is no secret 'stripe': store it with"):
                await (await tell.submit(Secret("stripe"))).result(60)
            view = await app.client.jobs.get(job.id)
            assert view.payload == {"value": f"<secret://s{count - 1}>"}
        await app.client.backups.save(tmp_path / "backup.tar", history=True)
    assert asked == [f"Bearer {values['s3']}"]
    everything = [*pieces(tmp_path), ("log", caplog.text.encode())]
    assert sum(SEEN.encode() in each for _, each in everything) > 2
    assert not [name for name, each in everything if PLANTED.encode() in each]


async def test_without_an_encryption_key_a_reference_is_a_text() -> None:
    async with local_node() as url, scheduler(url) as app:

        @app.task()
        async def back(value: str) -> str:
            return value

        await app.client.upgrade()
        with pytest.raises(
            QuorateError, match=r"generate one with `openssl rand.* encryption_key_file"
        ):
            await app.client.secrets.set("stripe", "12345678", tasks=["*"])
        async with Worker(app):
            assert await (await back.submit("secret://stripe")).result(60) == "secret://stripe"


async def test_tenants_have_secrets_of_their_own() -> None:
    async with local_node(encryption_key=KEY) as url, Client(url) as anybody:
        await anybody.upgrade()
        first = await anybody.access.init()
        async with Client(url, key=first.key) as admin:
            lead = await admin.access.create("lead", "admin", tenant="red")
            work = await admin.access.create("work", "worker")
            await admin.secrets.set("stripe", "of the cluster", tasks=["*"])
            async with (
                Client(url, key=lead.key) as red,
                scheduler(url, key=work.key) as app,
            ):

                @app.task()
                async def size(value: str) -> int:
                    return len(value)

                async with Worker(app, queues=["red.default", "default"]):
                    with pytest.raises(JobFailed, match="there is no secret 'stripe' of red"):
                        job = await red.submit("size", {"value": Secret("stripe")})
                        await job.result(60)
                    await red.secrets.set("stripe", "of red, and of red alone", tasks=["*"])
                    job = await red.submit("size", Secret("stripe"))
                    assert await job.result(60) == 24
                    with outside_tenant():
                        job = await size.submit(Secret("stripe"))
                    assert await job.result(60) == 14
                assert [each.name for each in await red.secrets.list()] == ["stripe"]
                names = [each.name for each in await admin.secrets.list()]
                assert names == ["red.stripe", "stripe"]
                with pytest.raises(ValidationError, match="cannot contain a dot"):
                    await red.secrets.set("blue.stripe", "12345678", tasks=["*"])
                with pytest.raises(ValidationError, match="at least 8 characters"):
                    await red.secrets.set("short", "1234567", tasks=["*"])
                await red.secrets.delete("stripe")
                assert len(await admin.secrets.list()) == 1


def test_what_a_process_logs_as_json_and_prints_is_masked() -> None:
    capture_logs()
    mask = SecretMask(["12345678"])
    register_log_mask(mask)
    record = logging.getLogger("x").makeRecord(
        "x", logging.INFO, "file", 1, "%s", ("a 12345678",), None, extra={"user": 12345678}
    )
    line = json.loads(JsonLogFormatter().format(record))
    assert (line["message"], line["user"]) == (f"a {HIDDEN}", HIDDEN)
    stream = io.StringIO()
    print("b 12345678", file=StdoutTee(stream))
    assert stream.getvalue() == f"b {HIDDEN}\n"
    del mask
    print("b 12345678", file=StdoutTee(stream))
    assert stream.getvalue().endswith("b 12345678\n")


def test_a_mask_hides_escaped_and_partial_forms_of_a_secret() -> None:
    mask = SecretMask(['pass"word/1 2', "-----BEGIN-----\nMIIEvQIBADANBg\nkqhkiG9w0\n"])
    text = 'a pass"word/1 2 b pass\\"word/1 2 c pass%22word/1%202 d pass%22word%2F1+2 e kqhkiG9w0'
    assert mask(text) == f"a {HIDDEN} b {HIDDEN} c {HIDDEN} d {HIDDEN} e {HIDDEN}"
    assert mask('cut in the middle: pass"word') == f"cut in the middle: {HIDDEN}"
    assert mask("ANBg\n") == "ANBg\n"
    assert mask("word/1 2 was cut") == f"{HIDDEN} was cut"
    assert SecretMask(["12345678"]).json(b'{"12345678":[123456789,true,"x"]}') == (
        b'{"(hidden)":["(hidden)",true,"x"]}'
    )
    assert mask.json(b'{"a": 1e5}') == b'{"a": 1e5}'


ACCOUNT = json.dumps(
    {"type": "service_account", "private_key": "-----BEGIN-----\nMIIEvQIBAD\n", "id": "ann-12345"}
)


@pytest.mark.parametrize(
    ("secret", "text"),
    [
        ("Pässwört-1", json.dumps("Pässwört-1")),
        ("Pässwört-1", repr("Pässwört-1".encode())),
        ("a<b>&'c\"d", html.escape("a<b>&'c\"d")),
        ("hunter2hunter2", b64encode(b"ann:hunter2hunter2").decode()),
        ("hunter2hunter2", b64encode(b"anna:hunter2hunter2:x").decode()),
        ("key-" * 50, encodebytes(b"key-" * 50).decode()),
        ("-----BEGIN-----\\nMIIEvQIBAD", "-----BEGIN-----\nMIIEvQIBAD"),
        ("-----BEGIN-----\nMIIEvQIBAD", "MIIEvQIBAD"),
        (ACCOUNT, "-----BEGIN-----\nMIIEvQIBAD\n"),
        (ACCOUNT, str(json.loads(ACCOUNT))),
        (f"[{ACCOUNT}]", "ann-12345"),
    ],
)
def test_secrets_are_hidden_in_the_forms_that_programs_give_them(secret: str, text: str) -> None:
    shown = SecretMask([secret])(text)
    assert HIDDEN in shown
    for each in ("w\\u00f6rt", "w\\xc3", "b&gt;", "aHVudGVy", "dW50ZXIy", "a2V5", "MIIE", "12345"):
        assert each not in shown


@pytest.mark.parametrize(
    "written",
    [
        r"k\/x\u00e4<&>+\"1234",  # PHP
        r"k/xä\u003c\u0026\u003e+\"1234",  # Go
        r"k/x\u00E4\u003C\u0026\u003E\u002B\u00221234",  # .NET
        r"k/x\u00E4<&>+\"1234",  # Java
    ],
)
def test_secrets_are_hidden_in_json_of_any_language_and_in_json_in_json(written: str) -> None:
    secret = 'k/xä<&>+"1234'
    assert json.loads(f'"{written}"') == secret
    mask = SecretMask([secret])
    assert mask(written) == HIDDEN
    assert mask(json.dumps({"message": written})) == json.dumps({"message": HIDDEN})


@pytest.mark.parametrize(
    "secret",
    [
        "users:\n  - name: deploy\n    token:   TOPSECRET-1111\n",
        "machine  example.org   password   TOPSECRET-1111",
        "[default]\n\tkey\t=\tTOPSECRET-1111",
    ],
)
def test_a_secret_in_the_cause_of_an_exception_is_hidden(secret: str) -> None:
    with pytest.raises(RuntimeError) as caught:
        raise RuntimeError("no login") from ValueError(f"cannot parse {secret}")
    assert "TOPSECRET" not in SecretMask([secret])(traceback_for_log(caught.value))


TOKEN = "Xk9fQ2mZ7pL4vB8nR1sT6wYc"


@pytest.mark.parametrize(
    "secret",
    [
        f"https://hooks.example/services/T01AB/B02CD/{TOKEN}",
        f"https://hooks.example/hook?key={TOKEN}",
        json.dumps({"url": f"https://hooks.example/{TOKEN}/send"}),
        f"https://{TOKEN}@git.example/shop",
        f"postgresql://shop:{TOKEN}@db.example/shop",
        f"shop:{TOKEN}",
        f"Bearer {TOKEN}",
    ],
)
def test_a_credential_from_inside_a_secret_is_hidden(secret: str) -> None:
    shown = SecretMask([secret])(f"hooks.example refused {TOKEN} twice")
    assert shown == f"hooks.example refused {HIDDEN} twice"


@pytest.mark.parametrize("dots", ["...", "…"])
def test_a_secret_that_an_error_abbreviates_is_hidden(dots: str) -> None:
    shown = SecretMask([TOKEN * 3])(f"input_value='{TOKEN[:16]}{dots}{TOKEN[-22:]}', type=str")
    assert shown == f"input_value='{HIDDEN}{dots}{HIDDEN}', type=str"


def test_public_fields_of_a_json_secret_are_not_masked() -> None:
    told = json.dumps({"type": "service_account", "token_uri": "https://issuer.example/token"})
    text = "a service_account asks https://issuer.example/token"
    assert SecretMask([told])(text) == text


def test_a_full_mask_forgets_the_oldest_secrets_and_prefers_the_longest_match() -> None:
    keys = [f"sk_live_{n:04}" for n in range(SECRETS_MAX + 200)]
    mask = SecretMask()
    for key in keys:
        mask.add([key])
        assert mask(f"a {key} b") == f"a {HIDDEN} b"
    assert mask(keys[0]) == keys[0]
    assert mask(" ".join(keys[-400:])) == " ".join([HIDDEN] * 400)
    mask.add([f"{keys[-1]}-and-more", *keys[:SECRETS_MAX]])
    assert mask(f"{keys[-1]}-and-more {keys[0]}{keys[1]}") == f"{HIDDEN} {HIDDEN}{HIDDEN}"

"""The error of a step keeps its fields, and looks the same in every attempt."""

import enum
import gzip
import pickle
import socket
import sqlite3
import subprocess
import sys
import threading
import traceback
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import ModuleType
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import aiohttp
import pytest
from attempts import Attempts
from pydantic import BaseModel, Field, ValidationError

from quorate import Context, FieldNotSaved
from quorate.application.durable import saved_errors as raised
from quorate.wire.durable import STEP_BYTES_MAX

SECRET = "s3cr3t-value"
HEADERS = {"Authorization": f"Bearer {SECRET}", "X-Shop": SECRET, "Cookie": f"id={SECRET}"}


class Reason(enum.Enum):
    FUNDS = 1


@dataclass(frozen=True)
class Money:
    amount: Decimal


class Card(BaseModel):
    limit: Decimal = Field(gt=0)


class Declined(Exception):
    connection = None

    def __init__(self, *args: Any, **fields: Any) -> None:
        super().__init__(*args)
        vars(self).update(fields)


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = gzip.compress(b"x" * (3 << 20) if self.path == "/large" else b'{"code": "funds"}')
        self.send_response(402)
        self.send_header("Content-Encoding", "gzip")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Retry-After", "7")
        self.send_header("Set-Cookie", f"session={SECRET}")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


async def caught(step: Callable[[], Any]) -> list[Any]:
    """The error as the function catches it in the first attempt and in the second."""
    errors: list[Exception] = []

    async def function(ctx: Context) -> None:
        try:
            await ctx.with_options(max_retries=0).run("charge", step)
        except Exception as error:
            errors.append(error)
        if ctx.attempt == 1:
            raise ConnectionError

    job = Attempts(function)
    await job.attempt()
    assert await job.attempt() == ("done", None)
    (stored,) = [bytes(each.result) for each in job.store.ended]
    assert SECRET.encode() not in stored
    assert len(stored) < STEP_BYTES_MAX
    first, second = errors
    assert str(first) == str(second)
    assert traceback.format_exception(second) and repr(second)
    return errors


def raising(error: Exception) -> Callable[[], None]:
    def step() -> None:
        raise error

    return step


def client_of(library: Any) -> Any:
    """A client that ignores the proxies and certificates of the environment."""
    if library.__name__ != "requests":
        return library.Client(trust_env=False)
    session = library.Session()
    session.trust_env = False
    return session


def assert_not_saved(read: Callable[[], Any], path: str) -> None:
    with pytest.raises(FieldNotSaved, match=r"step 'charge'.*Catch the error inside") as told:
        read()
    assert path in str(told.value)


@pytest.mark.real
@pytest.mark.parametrize("name", ["httpx", "httpx2", "requests"])
async def test_a_response_keeps_status_headers_and_body(name: str, url: str) -> None:
    library = pytest.importorskip(name)

    def step(path: str = "/pay") -> None:
        with client_of(library) as client:
            client.post(url + path, headers=HEADERS, json={"password": SECRET}).raise_for_status()

    for error in await caught(step):
        assert type(error) is getattr(library, "HTTPStatusError", library.HTTPError)
        response = error.response
        assert isinstance(response, library.Response)
        assert (response.status_code, response.json()) == (402, {"code": "funds"})
        assert (response.headers["retry-after"], response.text) == ("7", '{"code": "funds"}')
        assert (error.request.method, str(response.url)) == ("POST", f"{url}/pay")
        assert error.request.headers["authorization"] == "[redacted]"
        assert error.request.headers["content-type"] == "application/json"
        body = "body" if name == "requests" else "content"
        assert_not_saved(lambda: getattr(error.request, body), f"request.{body}")  # noqa: B023
    for error in await caught(lambda: step("/large")):
        assert error.response.status_code == 402
        assert_not_saved(lambda: error.response.text, "response.content")  # noqa: B023


@pytest.mark.real
async def test_errors_of_aiohttp_and_urllib(url: str) -> None:
    async def step() -> None:
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            await session.post(url, headers=HEADERS)

    for error in await caught(step):
        assert type(error) is aiohttp.ClientResponseError
        assert (error.status, error.headers["retry-after"]) == (402, "7")
        assert (error.request_info.method, error.request_info.url.host) == ("POST", "127.0.0.1")

    def with_urllib() -> None:
        try:
            urllib.request.urlopen(urllib.request.Request(url, b"", HEADERS))
        except urllib.error.HTTPError as error:
            error.close()
            raise

    for error in await caught(with_urllib):
        assert isinstance(error, urllib.error.HTTPError)
        assert (error.code, error.headers["retry-after"]) == (402, "7")
        assert_not_saved(lambda: error.read(), "HTTPError.f")  # noqa: B023, PLW0108


@pytest.mark.real
async def test_errors_of_connections() -> None:
    httpx, requests = pytest.importorskip("httpx"), pytest.importorskip("requests")
    with socket.socket() as unused:  # It is bound and does not listen.
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
        url = f"http://ann:{SECRET}@127.0.0.1:{port}/"

        async def with_aiohttp() -> None:
            async with aiohttp.ClientSession() as session:
                await session.get(url)

        for error in await caught(lambda: client_of(httpx).get(url)):
            assert (type(error), error.request.url.port) == (httpx.ConnectError, port)
        for error in await caught(lambda: client_of(requests).get(url)):
            assert (type(error), error.response) == (requests.ConnectionError, None)
        for error in await caught(with_aiohttp):
            assert error.port == port and isinstance(error.os_error, ConnectionRefusedError)


@pytest.mark.real
async def test_the_output_of_a_process() -> None:
    code = "import sys; sys.stderr.buffer.write(b'no \\xff'); print('hi'); sys.exit(3)"
    command = [sys.executable, "-S", "-c", code]
    for error in await caught(lambda: subprocess.run(command, capture_output=True, check=True)):
        assert type(error) is subprocess.CalledProcessError
        assert (error.returncode, error.stdout, error.stderr) == (3, b"hi\n", b"no \xff")


@pytest.mark.parametrize("hides", [False, True])
async def test_the_error_of_the_driver_in_that_of_sqlalchemy(hides: bool) -> None:
    sqlalchemy = pytest.importorskip("sqlalchemy")

    def step() -> None:
        engine = sqlalchemy.create_engine("sqlite://", hide_parameters=hides)
        try:
            with engine.begin() as connection:
                connection.exec_driver_sql("create table t (a unique)")
                for _ in range(2):
                    connection.exec_driver_sql(
                        "insert into t values (?)", (SECRET if hides else 1,)
                    )
        finally:
            engine.dispose()

    for error in await caught(step):
        assert isinstance(error, sqlalchemy.exc.IntegrityError)
        assert type(error.orig) is sqlite3.IntegrityError
        assert error.orig.sqlite_errorname == "SQLITE_CONSTRAINT_UNIQUE"
        if hides:
            assert_not_saved(lambda: error.params, "params")  # noqa: B023
        else:
            assert error.params == (1,)


async def test_fields_and_arguments_keep_their_types() -> None:
    values = [
        Decimal("1.10"), Reason.FUNDS, UUID(int=7), date(2030, 1, 2), timedelta(1, 2, 3),
        datetime(2030, 1, 2, tzinfo=ZoneInfo("Europe/Berlin")), Path("/a"), (1, [2]), {3},
        {4: b"5"}, {"$": "tuple", "v": []}, float("inf"), 10**30, "\udcff", Money(Decimal(2)),
        Card(limit=Decimal(3)),
    ]  # fmt: skip
    fields = {f"field{number}": value for number, value in enumerate(values)}
    for error in await caught(raising(Declined(*values, **fields))):
        assert type(error) is Declined
        assert repr((error.args, sorted(vars(error).items()))) == repr(
            (tuple(values), sorted(fields.items()))
        )


async def test_fields_of_built_in_errors_and_of_pydantic() -> None:
    for error in await caught(b"a\xff".decode):
        assert (error.object, error.start, error.encoding) == (b"a\xff", 1, "utf-8")
    for error in await caught(lambda: __import__("no_such_module")):
        assert error.name == "no_such_module"
    for error in await caught(Path("/none/\udcff").read_text):
        assert (error.errno, error.filename, len(error.args)) == (2, "/none/\udcff", 2)
    for error in await caught(lambda: Card(limit=Decimal(-1))):
        assert isinstance(error, ValidationError)
        assert (error.errors()[0]["input"], error.errors()[0]["ctx"]) == (Decimal(-1), {"gt": 0})


async def test_reading_a_field_that_was_not_saved_names_the_step_and_the_fix() -> None:
    original = Declined(threading.Lock(), connection=object(), log="x" * (5 << 20), code=3)
    original.itself = original  # type: ignore[attr-defined]
    original.headers = {"Authorization": SECRET}  # type: ignore[attr-defined]
    first, second = await caught(raising(original))
    for error in (first, second, pickle.loads(pickle.dumps(second))):
        assert isinstance(error, Declined) and str(error) == str(original)
        assert error.code == 3  # type: ignore[attr-defined]
        assert_not_saved(lambda: error.connection, "Declined.connection")  # noqa: B023
        assert_not_saved(lambda: error.log, "2 MiB")  # type: ignore[attr-defined]  # noqa: B023
        assert_not_saved(lambda: error.args[0].locked, "args[0]")  # noqa: B023


def test_except_finds_the_base_class_of_a_class_that_is_not_imported() -> None:
    module = sys.modules["imported_in_the_step"] = ModuleType("imported_in_the_step")
    try:
        kind = type("Late", (ConnectionError,), {"__module__": module.__name__})
        vars(module)["Late"] = kind
        stored = raised.encode_error(kind(111, "refused"), "charge")
    finally:
        del sys.modules[module.__name__]
    error = raised.restore_error(stored)
    assert isinstance(error, ConnectionError) and isinstance(error, raised.StepFailed)
    assert (error.errno, error.error_type) == (111, "Late")


def test_errors_that_earlier_releases_saved_still_load() -> None:
    error: Any = raised.restore_error(
        b'{"type":"FileNotFoundError","message":"[Errno 2] No such file: \'/x\'",'
        b'"place":"builtins:FileNotFoundError","arguments":[2,"No such file","/x"],'
        b'"attributes":{"data":{"$":"set","v":[]}},"notes":["n"],'
        b'"cause":{"type":"KeyError","message":"<lock>","place":"builtins:KeyError"}}'
    )
    assert (type(error), error.filename, error.__notes__) == (FileNotFoundError, "/x", ["n"])
    assert error.data == {"$": "set", "v": []}
    assert isinstance(error.__cause__, KeyError) and str(error.__cause__) == "<lock>"


@pytest.mark.real
def test_an_error_of_botocore_matches_the_classes_of_old_and_new_clients() -> None:
    session = pytest.importorskip("botocore.session")

    def exceptions() -> Any:
        keys = {"aws_access_key_id": "test", "aws_secret_access_key": "test"}
        return (
            session.Session()
            .create_client("dynamodb", "eu-west-1", endpoint_url="http://127.0.0.1:1", **keys)
            .exceptions
        )

    first, response = exceptions(), {"Error": {"Code": "ConditionalCheckFailedException"}}
    saved = raised.encode_error(first.ConditionalCheckFailedException(response, "PutItem"), "put")
    restored = raised.restore_error(saved)
    assert isinstance(restored, first.ConditionalCheckFailedException)
    assert not isinstance(restored, first.ResourceNotFoundException)
    try:
        raise restored
    except exceptions().ConditionalCheckFailedException as error:  # as in a new process
        assert (error.response, error.operation_name) == (response, "PutItem")


@pytest.mark.real
def test_an_error_of_stripe_keeps_its_error_object(monkeypatch: pytest.MonkeyPatch) -> None:
    stripe = pytest.importorskip("stripe")
    monkeypatch.setattr(stripe, "api_key", SECRET)
    intent = {"object": "payment_intent", "id": "pi_1"}
    body = {"error": {"decline_code": "lost_card", "payment_intent": intent}}
    saved = raised.encode_error(stripe.CardError("no", None, "declined", json_body=body), "charge")
    restored: Any = raised.restore_error(saved)
    assert type(restored) is stripe.CardError and SECRET.encode() not in bytes(saved)
    assert (restored.error.decline_code, restored.error.payment_intent.id) == ("lost_card", "pi_1")

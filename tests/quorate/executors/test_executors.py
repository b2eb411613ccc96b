"""Tests the built-in tasks with real processes, process groups and HTTP servers."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.parse import quote, unquote

import msgspec
import pytest
from aiohttp import web

from quorate import NonRetryable, PayloadInvalid
from quorate.executors import BUILT_IN, Tools
from quorate.executors.command import CommandFailed, ProcessGroup, Sink
from quorate.executors.http import HttpFailed, HttpRefused
from quorate.executors.simulate import SimulatedFailure
from quorate.testing import ContextStub

Run = Callable[..., Any]


@pytest.fixture
async def tools() -> AsyncIterator[Tools]:
    made = Tools(4)
    yield made
    await made.close()


def started(tools: Tools, name: str, payload: Any, context: ContextStub | None = None) -> Any:
    executor = BUILT_IN[name](tools)
    made = context or ContextStub("7", attempt=2)
    return executor.start(msgspec.json.encode(payload), lambda: made)


def group_exists(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    return True


def alive(pid: int) -> bool:
    """A zombie that nobody has reaped yet is dead."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError:
        return False
    return stat.rpartition(")")[2].split()[0] != "Z"


async def appears(path: Path) -> str:
    """Waits until a command under test has written `path`."""
    async with asyncio.timeout(60):
        while not path.exists() or not path.read_text().strip():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return path.read_text().strip()


@pytest.mark.real
async def test_command_gives_exit_code_and_both_streams(tools: Tools) -> None:
    context = ContextStub("7", attempt=2)
    output = await started(tools, "command", {"command": "echo out; echo err >&2"}, context)
    assert output == {"exit_code": 0, "stdout": "out\n", "stderr": "err\n"}
    assert sorted(context.lines) == ["err", "out"]


@pytest.mark.real
async def test_a_command_gets_the_public_id_if_the_cluster_has_one(tools: Tools) -> None:
    context, payload = ContextStub(), {"command": "echo ${QUORATE_PUBLIC_ID-none}"}
    assert (await started(tools, "command", payload, context))["stdout"] == f"{context.public_id}\n"
    context.public_ids = {}
    assert (await started(tools, "command", payload, context))["stdout"] == "none\n"


@pytest.mark.real
async def test_command_list_takes_stdin_cwd_and_a_clean_environment(
    tools: Tools, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SECRET", "of the worker")
    monkeypatch.setenv("QUORATE_KEY", "qrt_0_0")
    script = "cat; pwd; echo $SECRET $QUORATE_KEY $MINE $QUORATE_JOB_ID/$QUORATE_ATTEMPT"
    payload = {
        "command": ["/bin/sh", "-c", script],
        "stdin": "in\n",
        "cwd": str(tmp_path),
        "env": {"MINE": "given"},
    }
    output = await started(tools, "command", payload)
    assert output["stdout"].splitlines() == ["in", str(tmp_path), "given 7/2"]


@pytest.mark.real
async def test_the_variables_of_a_command_override_those_of_the_worker(tools: Tools) -> None:
    payload = {"command": "echo $HOME", "env": {"HOME": "/srv/shop"}}
    assert (await started(tools, "command", payload))["stdout"] == "/srv/shop\n"


@pytest.mark.real
async def test_a_command_has_a_home_also_below_a_service_without_one(
    tools: Tools, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("HOME", "USER", "LOGNAME"):
        monkeypatch.delenv(name, raising=False)
    command = 'cd; test "$PWD" = "$HOME" && test "$LOGNAME" = "$USER" && test -n "$USER"'
    assert (await started(tools, "command", {"command": command}))["exit_code"] == 0


@pytest.mark.real
async def test_a_command_can_follow_another_job(tools: Tools) -> None:
    ended = {"id": "6", "name": "dump", "status": "completed", "output": None}
    output = await started(tools, "command", {"command": "echo next", "job": ended})
    assert output["stdout"] == "next\n"


@pytest.mark.real
async def test_command_failure_names_exit_code_and_last_line(tools: Tools) -> None:
    with pytest.raises(CommandFailed, match="ended with exit code 3: second"):
        await started(tools, "command", {"command": "echo first >&2; echo second >&2; exit 3"})
    with pytest.raises(CommandFailed, match="was killed by SIGKILL"):
        await started(tools, "command", {"command": "kill -9 $$"})


@pytest.mark.real
async def test_command_output_is_capped(tools: Tools) -> None:
    command = "i=0; while [ $i -lt 3000 ]; do echo line-$i; i=$((i+1)); done"
    output = await started(tools, "command", {"command": command})
    assert output["stdout"].startswith("[")
    assert output["stdout"].endswith("line-2999\n")
    assert len(output["stdout"]) < 9000


@pytest.mark.real
async def test_cancelled_command_leaves_no_process_of_its_group(
    tools: Tools, tmp_path: Path
) -> None:
    pids = tmp_path / "pids"
    command = f"sleep 100 & echo $! > {pids}.tmp; mv {pids}.tmp {pids}; sleep 100"
    task = asyncio.ensure_future(started(tools, "command", {"command": command}))
    child = int(await appears(pids))
    (group,) = tools.process_groups
    assert alive(child)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert not group_exists(group)
    assert not alive(child)
    assert tools.process_groups == set()


@pytest.mark.real
async def test_a_command_that_ignores_sigterm_is_killed(
    tools: Tools, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.executors.command.TERM_SECONDS", 0.2)
    ready = tmp_path / "ready"
    command = f"trap '' TERM; echo $$ > {ready}; while :; do sleep 0.05; done"
    task = asyncio.ensure_future(started(tools, "command", {"command": command}))
    pid = int(await appears(ready))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert not alive(pid)


@pytest.mark.real
async def test_a_second_cancellation_still_ends_the_group(tools: Tools, tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    command = f"trap 'sleep 0.3; exit' TERM; echo $$ > {ready}; while :; do sleep 0.05; done"
    task = asyncio.ensure_future(started(tools, "command", {"command": command}))
    pid = int(await appears(ready))
    task.cancel()
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    async with asyncio.timeout(60):
        while tools.process_groups:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert not alive(pid)


@pytest.mark.real
async def test_cancelling_while_the_process_is_being_spawned_leaves_nothing(tools: Tools) -> None:
    task = asyncio.ensure_future(started(tools, "command", {"command": "sleep 100"}))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert tools.process_groups == set()


@pytest.mark.real
async def test_background_children_do_not_outlive_a_finished_command(
    tools: Tools, tmp_path: Path
) -> None:
    pids = tmp_path / "pids"
    output = await started(tools, "command", {"command": f"sleep 100 & echo $! > {pids}"})
    assert output["exit_code"] == 0
    assert not alive(int(pids.read_text()))


@pytest.mark.real
async def test_a_command_waits_for_its_background_programs(tools: Tools, tmp_path: Path) -> None:
    done = tmp_path / "done"
    command = f"nohup sh -c '(sleep 0.3; echo loaded > {done}) &' >/dev/null 2>&1 &"
    assert (await started(tools, "command", {"command": command}))["exit_code"] == 0
    assert done.read_text() == "loaded\n"


@pytest.mark.real
async def test_a_stop_ends_the_background_programs_that_a_command_waits_for(
    tools: Tools, tmp_path: Path
) -> None:
    pids, context = tmp_path / "pids", ContextStub()
    payload = {"command": f"sleep 100 & echo $! > {pids}", "env": {"QUORATE_BACKGROUND": "wait"}}
    task = asyncio.ensure_future(started(tools, "command", payload, context))
    async with asyncio.timeout(60):
        while not context.lines:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert not alive(int(pids.read_text()))


async def test_an_unknown_rule_for_background_programs_is_refused(tools: Tools) -> None:
    with pytest.raises(NonRetryable, match='must be "wait" or "kill"'):
        await started(tools, "command", {"command": "true", "env": {"QUORATE_BACKGROUND": "on"}})


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        ({}, "missing required field `command`"),
        ({"command": 3}, "Expected `str | array`, got `int`"),
        ({"command": "true", "shell": True}, "unknown field `shell`"),
    ],
)
async def test_command_payload_is_checked(tools: Tools, payload: Any, message: str) -> None:
    with pytest.raises(PayloadInvalid, match=message.replace("|", r"\|")):
        await started(tools, "command", payload)


@pytest.mark.parametrize(
    "payload",
    [
        pytest.param({"command": ["/no/such/program"]}, marks=pytest.mark.real),
        {"command": []},
        {"command": "true", "cwd": "/no/such/folder"},
        pytest.param({"command": ["echo", "nul\0byte"]}, marks=pytest.mark.real),
    ],
)
async def test_a_command_that_cannot_start_is_final(tools: Tools, payload: Any) -> None:
    with pytest.raises(NonRetryable):
        await started(tools, "command", payload)


@pytest.mark.real
async def test_abort_kills_every_group(tools: Tools, tmp_path: Path) -> None:
    from quorate.executors.command import kill_groups

    ready = tmp_path / "ready"
    command = f"trap '' TERM; echo $$ > {ready}; while :; do sleep 0.05; done"
    task = asyncio.ensure_future(started(tools, "command", {"command": command}))
    await appears(ready)
    kill_groups(tools.process_groups)
    with pytest.raises(CommandFailed, match=signal.SIGKILL.name):
        await task


async def test_simulate_fails_as_often_as_told(tools: Tools) -> None:
    output = await started(tools, "simulate", {"execution_time_ms": 1, "fail_rate": 0})
    assert output == {"execution_time_ms": 1}
    with pytest.raises(SimulatedFailure, match="simulated failure"):
        await started(tools, "simulate", {"fail_rate": 1})
    with pytest.raises(PayloadInvalid, match="fail_rate"):
        await started(tools, "simulate", {"fail_rate": 2})


@pytest.fixture
async def site() -> AsyncIterator[str]:
    async def echo(request: web.Request) -> web.Response:
        return web.json_response(
            {
                "method": request.method,
                "key": request.headers["Idempotency-Key"],
                "mine": request.headers.get("X-Mine"),
                "body": await request.text(),
            }
        )

    async def headers(request: web.Request) -> web.Response:
        return web.json_response(dict(request.headers))

    async def status(request: web.Request) -> web.Response:
        return web.Response(status=int(request.match_info["code"]), text="said so")

    async def moved(request: web.Request) -> web.Response:
        return web.Response(status=int(request.match_info["code"]), headers={"Location": "/echo"})

    async def circle(request: web.Request) -> web.Response:
        return web.Response(status=307, headers={"Location": "/circle"})

    async def busy(request: web.Request) -> web.Response:
        return web.Response(status=429, headers={"Retry-After": request.query["after"]})

    async def long(request: web.Request) -> web.Response:
        return web.Response(text=unquote(request.headers["X-Character"]) * 70_000)

    async def said(request: web.Request) -> web.Response:
        body = '{"to": "Müller"}'.encode(request.headers["X-Encoding"])
        return web.Response(body=body, headers={"Content-Type": request.headers["Accept"]})

    app = web.Application()
    app.add_routes(
        [
            web.get("/said", said),
            web.get("/headers", headers),
            web.get("/long", long),
            web.get("/busy", busy),
            web.get("/circle", circle),
            web.route("*", "/echo", echo),
            web.route("*", "/moved/{code}", moved),
            web.get("/status/{code}", status),
        ]
    )
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    await runner.cleanup()


async def test_http_sends_the_request_with_its_fence(tools: Tools, site: str) -> None:
    payload = {"url": f"{site}/echo", "method": "post", "json": [1], "headers": {"X-Mine": "y"}}
    output = await started(tools, "http", payload)
    assert output["status"] == 200
    key = output["body"].pop("key")
    assert output["body"] == {"method": "POST", "mine": "y", "body": "[1]"}
    again = await started(tools, "http", payload, ContextStub("7", attempt=3))
    assert again["body"]["key"] == key  # Otherwise the receiver could not deduplicate the retry.
    other = await started(tools, "http", {**payload, "json": [2]})
    assert other["body"]["key"] != key


async def test_http_sends_the_time_of_a_scheduled_run(tools: Tools, site: str) -> None:
    asked, context = (
        {"url": f"{site}/headers"},
        ContextStub(nominal_at=datetime(2026, 3, 2, tzinfo=UTC)),
    )
    expected = {
        "X-Quorate-Run-Date": "2026-03-02",
        "X-Quorate-Nominal-At": "2026-03-02T00:00:00+00:00",
        "X-Quorate-Interval-Start": "2026-03-01T00:00:00+00:00",
        "X-Quorate-Interval-End": "2026-03-02T00:00:00+00:00",
        "X-Quorate-Interval-Start-Date": "2026-03-01",
    }
    assert expected.items() <= (await started(tools, "http", asked, context))["body"].items()
    assert not expected.keys() & (await started(tools, "http", asked))["body"]


@pytest.mark.parametrize("character", ["x", '"', "\x00", "\u20ac"])
async def test_http_keeps_the_beginning_of_a_long_answer(
    tools: Tools, site: str, character: str
) -> None:
    """An output above the cluster's limit would fail the job, although the receiver has acted."""
    asked = {"url": f"{site}/long", "headers": {"X-Character": quote(character)}}
    output = await started(tools, "http", asked)
    assert output["truncated"]
    assert set(output["body"]) == {character}
    assert 50_000 < len(msgspec.json.encode(output)) < 64 * 1024


@pytest.mark.parametrize(
    ("kind", "encoding", "read"),
    [
        ("text/plain; charset=iso-8859-1", "latin-1", '{"to": "Müller"}'),
        ("application/json; charset=windows-1252", "cp1252", {"to": "Müller"}),
        ("application/json; charset=utf-8", "utf-8-sig", {"to": "Müller"}),
        ("application/json; charset=utf-16", "utf-16", {"to": "Müller"}),
        ("text/plain; charset=utf-8", "utf-8-sig", '{"to": "Müller"}'),
        ("application/json", "utf-16", {"to": "Müller"}),
    ],
)
async def test_http_reads_an_answer_in_the_encoding_that_it_names(
    tools: Tools, site: str, kind: str, encoding: str, read: object
) -> None:
    asked = {"url": f"{site}/said", "headers": {"Accept": kind, "X-Encoding": encoding}}
    assert (await started(tools, "http", asked))["body"] == read


@pytest.mark.parametrize(
    ("kind", "encoding", "cause"),
    [
        ("text/plain", "latin-1", "the text is not UTF-8"),
        ("application/json; charset=ascii", "utf-8", "the text is not ASCII"),
        ("text/plain; charset=none-such", "utf-8", "the charset 'none-such' is not known"),
        ("text/plain; charset=punycode", "utf-8", "the charset 'punycode' is not known"),
        ("text/plain; charset=hex", "utf-8", "the charset 'hex' is not known"),
    ],
)
async def test_http_succeeds_without_a_body_that_it_cannot_decode(
    tools: Tools, site: str, kind: str, encoding: str, cause: str
) -> None:
    asked = {"url": f"{site}/said", "headers": {"Accept": kind, "X-Encoding": encoding}}
    output = await started(tools, "http", asked)
    assert output["status"] == 200
    assert "body" not in output
    assert output["body_error"].startswith(cause)
    with pytest.raises(HttpFailed, match=r"answered 200$"):
        await started(tools, "http", {**asked, "expect_status": 201})


@pytest.mark.parametrize(
    ("code", "final"),
    [
        *((code, True) for code in (400, 404, 422, 499)),
        *((code, False) for code in (300, 408, 409, 421, 423, 425, 429, 500, 503)),
    ],
)
async def test_http_statuses_decide_about_retries(
    tools: Tools, site: str, code: int, final: bool
) -> None:
    with pytest.raises(HttpRefused if final else HttpFailed, match=f"answered {code}: said so"):
        await started(tools, "http", {"url": f"{site}/status/{code}"})
    expected = {"url": f"{site}/status/{code}", "expect_status": [code]}
    assert (await started(tools, "http", expected))["status"] == code


@pytest.mark.parametrize(
    ("method", "code", "arrives"),
    [("POST", 307, True), ("PUT", 308, True), ("GET", 301, True), ("POST", 301, False)],
)
async def test_http_follows_a_redirect_only_if_method_and_body_are_kept(
    tools: Tools, site: str, method: str, code: int, arrives: bool
) -> None:
    asked = {"url": f"{site}/moved/{code}", "method": method, "body": "text"}
    if arrives:
        body = (await started(tools, "http", asked))["body"]
        assert (body["method"], body["body"]) == (method, "text")
    else:
        with pytest.raises(NonRetryable, match=f"with status {code}, .*: send it to /echo"):
            await started(tools, "http", asked)


@pytest.mark.parametrize("code", [301, 302, 307])
async def test_http_does_not_follow_a_redirect_that_is_expected(
    tools: Tools, site: str, code: int
) -> None:
    asked = {"url": f"{site}/moved/{code}", "expect_status": [code]}
    assert (await started(tools, "http", asked))["status"] == code


async def test_http_gives_up_on_redirects_without_end(tools: Tools, site: str) -> None:
    with pytest.raises(
        HttpRefused,
        match=f"GET {site}/circle failed: the request was redirected too often .10 redirects",
    ):
        await started(tools, "http", {"url": f"{site}/circle"})


@pytest.mark.parametrize(
    ("after", "seconds"),
    [("30", 30), ("Wed, 21 Oct 2015 07:28:00 GMT", 0), ("soon", None), ("-1", None)],
)
async def test_http_reports_the_retry_after_header(
    tools: Tools, site: str, after: str, seconds: float | None
) -> None:
    with pytest.raises(HttpFailed) as caught:
        await started(tools, "http", {"url": f"{site}/busy?after={quote(after)}"})
    assert caught.value.retry_after_seconds == seconds


async def test_http_without_a_server_may_be_retried(tools: Tools) -> None:
    with pytest.raises(HttpFailed):
        await started(tools, "http", {"url": "http://127.0.0.1:1/"})
    with pytest.raises(PayloadInvalid, match="must start with http"):
        await started(tools, "http", {"url": "file:///etc/passwd"})


async def test_http_expects_only_the_status_that_the_job_names(tools: Tools, site: str) -> None:
    assert (await started(tools, "http", {"url": f"{site}/status/299"}))["status"] == 299
    missing = {"url": f"{site}/status/404", "expect_status": 404}
    assert (await started(tools, "http", missing))["status"] == 404
    with pytest.raises(HttpFailed, match="answered 200"):
        await started(tools, "http", {"url": f"{site}/status/200", "expect_status": 201})


async def test_http_names_the_job_and_lets_it_override_headers(tools: Tools, site: str) -> None:
    asked = {"url": f"{site}/headers", "json": None, "headers": {"Idempotency-Key": "mine"}}
    sent = (await started(tools, "http", asked))["body"]
    assert (sent["X-Quorate-Job"], sent["X-Quorate-Attempt"]) == ("7", "2")
    assert (sent["Content-Type"], sent["Idempotency-Key"]) == ("application/json", "mine")
    with pytest.raises(PayloadInvalid, match="two bodies"):
        await started(tools, "http", {**asked, "body": ""})


async def test_http_gives_equal_jobs_different_keys(tools: Tools, site: str) -> None:
    asked = {"url": f"{site}/echo"}
    first, second = [await started(tools, "http", asked, ContextStub(each)) for each in "12"]
    assert first["body"]["key"] != second["body"]["key"]


async def test_http_parses_json_with_a_suffix_in_its_type(tools: Tools, site: str) -> None:
    headers = {"Accept": "application/problem+json", "X-Encoding": "utf-8"}
    output = await started(tools, "http", {"url": f"{site}/said", "headers": headers})
    assert output == {"status": 200, "body": {"to": "Müller"}}


@pytest.fixture
def program(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Stands in for the processes of a command. It writes the chunks `stdout` and `stderr`."""
    process = Mock(ProcessGroup, group=0, cpu_us=0, most_kib=0, stdout=[], stderr=[])
    process.has_left_programs.return_value = False
    process.end.return_value = 0

    def spawn(argv: list[str], sinks: tuple[Sink, Sink], **options: Any) -> Mock:
        process.started_with = {"argv": argv, **options}
        for sink, chunks in zip(sinks, (process.stdout, process.stderr), strict=True):
            for chunk in chunks:
                sink(chunk)
        return process

    monkeypatch.setattr(ProcessGroup, "spawn", spawn)
    return process


async def test_a_command_gets_its_options_and_few_variables_of_the_worker(
    tools: Tools, program: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("SECRET", "TZ", "LANG", "HOME"):
        monkeypatch.setenv(name, "of the worker")
    payload = {"command": "df -h", "env": {"LANG": "C"}, "cwd": str(tmp_path), "stdin": "in"}
    await started(tools, "command", payload)
    options = program.started_with
    assert options["argv"] == ["/bin/sh", "-c", "df -h"]
    assert (options["cwd"], options["stdin"]) == (str(tmp_path), "in")
    env = options["env"]
    assert "SECRET" not in env
    assert (env["TZ"], env["HOME"], env["LANG"]) == ("of the worker", "of the worker", "C")
    assert (env["QUORATE_JOB_ID"], env["QUORATE_ATTEMPT"]) == ("7", "2")
    assert env["QUORATE_QUEUE"] == "default"
    assert tools.process_groups == set()


async def test_a_command_logs_whole_lines_and_returns_the_end_of_its_output(
    tools: Tools, program: Mock
) -> None:
    context = ContextStub()
    program.stdout = [b"o", b"ne\ntw", b"o"]
    program.stderr = [b"lost" + b"x" * 8191 + b"\n"]
    output = await started(tools, "command", {"command": ["df"]}, context)
    assert output["stdout"] == "one\ntwo"
    assert output["stderr"] == "[4 bytes dropped]\n" + "x" * 8191 + "\n"
    assert [line for line in context.lines if "xx" not in line] == ["one", "two"]


@pytest.mark.parametrize(
    ("exit_code", "message"),
    [
        (1, "ended with exit code 1: second$"),
        (-9, "was killed by SIGKILL: second$"),
        (None, "its exit code was taken"),
    ],
)
async def test_a_command_fails_unless_its_exit_code_is_zero(
    tools: Tools, program: Mock, exit_code: int | None, message: str
) -> None:
    program.end.return_value = exit_code
    program.stderr = [b"first\nsecond\n"]
    with pytest.raises(CommandFailed, match=message):
        await started(tools, "command", {"command": "df"})


@pytest.mark.parametrize(
    ("env", "waits"),
    [({}, True), ({"QUORATE_BACKGROUND": "kill"}, False), ({"QUORATE_BACKGROUND": "wait"}, True)],
)
async def test_the_rule_for_background_programs_decides_when_a_command_ends(
    tools: Tools, program: Mock, env: dict[str, str], waits: bool
) -> None:
    loop = asyncio.get_running_loop()
    ends_at = loop.time() + 2
    program.has_left_programs.side_effect = lambda: loop.time() < ends_at
    await started(tools, "command", {"command": "df &", "env": env})
    assert (loop.time() >= ends_at) == waits

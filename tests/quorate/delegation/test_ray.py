"""Tests of programs on Ray. The test with a real Ray cluster runs only if Ray is installed."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web

from chaos.live.delegated.engines import RAY_TOKEN, let_programs_attach, ray
from quorate.contrib.engines import base
from quorate.contrib.engines.ray.engine import RayApi, RayEngine, list_ray_jobs
from quorate.contrib.engines.ray.task_payload import RayPayload, build_submit_request
from quorate.testing import ContextStub

OURS = {"QUORATE_JOB_ID": "17", "QUORATE_PAYLOAD_0": '{"text":"$HOME ${PATH}"}'}


def test_dollar_signs_in_a_payload_are_protected_from_expansion() -> None:
    told = {"command": ["python", "a b.py"], "cpu": 1, "runtime_env": {"env_vars": {"A": "$B"}}}
    made = build_submit_request(msgspec.convert(told, RayPayload), "quorate-17", OURS)
    variables = made["runtime_env"]["env_vars"]
    assert "$" not in variables["QUORATE_PAYLOAD_0"]
    assert msgspec.json.decode(variables["QUORATE_PAYLOAD_0"]) == {"text": "$HOME ${PATH}"}
    assert (variables["A"], made["entrypoint"]) == ("$B", "python 'a b.py'")
    assert (made["submission_id"], made["entrypoint_num_cpus"]) == ("quorate-17", 1)


def test_an_environment_that_is_too_large_for_ray_is_refused() -> None:
    asked = RayPayload(command="true", env={"A": "x" * 100_000})
    with pytest.raises(base.EngineRefused, match="can receive at most 100000"):
        build_submit_request(asked, "quorate-17", OURS)


def test_a_variable_that_ray_would_change_is_refused() -> None:
    with pytest.raises(ValueError, match=r"env\.A contains"):
        RayPayload(command="true", env={"A": "${HOME}"})


class RayServer:
    """A fake Ray whose log socket closes normally in mid-result, as Ray's does after an error."""

    def __init__(self, log_errors: int) -> None:
        self.log_errors, self.submit_errors = log_errors, 2
        self.log, self.status = "", ""

    async def submit(self, request: web.Request) -> web.Response:
        if self.submit_errors:
            self.submit_errors -= 1
            return web.Response(status=500, text="No available agent to submit job")
        mark = (await request.json())["runtime_env"]["env_vars"]["QUORATE_MARK"]
        self.log, self.status = f'one\n{mark}a-1.{{"result": 7}}\n', "RUNNING"
        return web.json_response({})

    async def details(self, request: web.Request) -> web.Response:
        return web.json_response({"status": self.status})

    async def tail(self, request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        await socket.send_str(self.log[:-4])
        self.status = "SUCCEEDED"
        return socket

    async def logs(self, request: web.Request) -> web.Response:
        if self.log_errors:
            self.log_errors -= 1
            return web.Response(status=500, text="Traceback\nConnectionError: the agent is down")
        return web.json_response({"logs": self.log})

    async def run(self) -> Any:
        app = web.Application()
        app.router.add_post("/api/jobs/", self.submit)
        app.router.add_route("*", "/api/jobs/{name}", self.details)
        app.router.add_get("/api/jobs/{name}/logs/tail", self.tail)
        app.router.add_get("/api/jobs/{name}/logs", self.logs)
        runner = web.AppRunner(app, shutdown_timeout=0)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        api = RayApi(f"http://127.0.0.1:{runner.addresses[0][1]}")
        try:
            return await base.run_on_engine(ContextStub(), RayEngine(api, RayPayload("true")), None)
        finally:
            await base.wait_removed()
            await api.close()
            await runner.cleanup()


async def test_a_log_socket_that_closes_early_loses_no_result(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAY_AUTH_TOKEN", RAY_TOKEN)
    monkeypatch.setattr(base, "PAUSE_SECONDS", 0)
    assert await RayServer(log_errors=3).run() == 7
    monkeypatch.setattr(base, "UNAVAILABLE_SECONDS", -1)
    with pytest.raises(base.WorkFailed, match=r"its log cannot be read.*the agent is down"):
        await RayServer(log_errors=3).run()


class RayServerWithoutLog(RayServer):
    """The program has ended, and its log file is gone before the worker's first request."""

    async def details(self, request: web.Request) -> web.Response:
        self.log, self.status = "", "SUCCEEDED"
        return await super().details(request)


async def test_an_empty_log_is_not_a_success(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_AUTH_TOKEN", RAY_TOKEN)
    monkeypatch.setattr(base, "PAUSE_SECONDS", 0)
    monkeypatch.setattr(base, "UNAVAILABLE_SECONDS", -1)
    with pytest.raises(base.WorkFailed, match=r"its log cannot be read.*deleted or truncated"):
        await RayServerWithoutLog(log_errors=0).run()


@pytest.mark.real
@pytest.mark.timeout(600)
@pytest.mark.skipif(shutil.which("ray") is None, reason="ray is large: pip install 'ray[default]'")
async def test_a_program_at_ray(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", "")
    monkeypatch.setenv("RAY_AUTH_TOKEN", RAY_TOKEN)
    let_programs_attach(tmp_path)

    async def attempt(stub: ContextStub, code: str, given: Any = None, **env: str) -> Any:
        asked = RayPayload(command=["python", "-c", code], env=env, stop_seconds=2)
        return await base.run_on_engine(stub, RayEngine(api, asked), given)

    async with ray(tmp_path) as rig:
        api = RayApi(rig.flags[1])
        stub = ContextStub()
        code = "import attached; job = attached.attach(); print('$HOME'); job.result(job.payload)"
        assert await attempt(stub, code, {"price": "$5 ${A}"}) == {"price": "$5 ${A}"}
        assert "$HOME" in "\n".join(stub.lines)
        code = "import attached, os; os.write(1, b'a\\xff\\r'); attached.attach().result(7)"
        assert await attempt(ContextStub("4"), code) == 7
        code = "import attached, os; attached.attach().result(os.environ['A'])"
        text = "pa$$word $HOME ${lower} $"
        assert await attempt(ContextStub("5"), code, A=text) == text
        assert (await attempt(ContextStub("6"), "pass"))["exit_code"] == 0  # It prints nothing.
        with pytest.raises(base.WorkFailed, match="exit code 3: why"):
            await attempt(ContextStub("2"), "print('why'); exit(3)")
        stub = ContextStub("3")
        task = asyncio.create_task(attempt(stub, "import time; print('ready'); time.sleep(99)"))
        while "\nready" not in "\n".join(stub.lines):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        stub.request_stop("cancelled")
        task.cancel()
        await asyncio.wait((task,))
        await base.wait_removed()
        assert await list_ray_jobs(api) == []
        await api.close()

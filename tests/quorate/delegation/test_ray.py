"""Programs at Ray. A real one is asked only where it is installed."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest

from chaos.live.delegated.rigs import RAY_TOKEN, let_programs_attach, ray
from quorate.delegation import base
from quorate.delegation.ray.api import RayApi
from quorate.delegation.ray.engine import RayEngine, names_of_all
from quorate.delegation.ray.spec import RayPayload, submission_of
from quorate.testing import ContextStub

OURS = {"QUORATE_JOB_ID": "17", "QUORATE_PAYLOAD_0": '{"text":"$HOME ${PATH}"}'}


def test_what_ray_would_replace_arrives_as_it_is() -> None:
    told = {"command": ["python", "a b.py"], "cpu": 1, "runtime_env": {"env_vars": {"A": "$B"}}}
    made = submission_of(msgspec.convert(told, RayPayload), "quorate-17", OURS)
    variables = made["runtime_env"]["env_vars"]
    assert "$" not in variables["QUORATE_PAYLOAD_0"]
    assert msgspec.json.decode(variables["QUORATE_PAYLOAD_0"]) == {"text": "$HOME ${PATH}"}
    assert (variables["A"], made["entrypoint"]) == ("$B", "python 'a b.py'")
    assert (made["submission_id"], made["entrypoint_num_cpus"]) == ("quorate-17", 1)


def test_more_than_ray_carries_is_refused() -> None:
    asked = RayPayload(command="true", env={"A": "x" * 100_000})
    with pytest.raises(base.EngineRefused, match="can receive at most 100000"):
        submission_of(asked, "quorate-17", OURS)


@pytest.mark.e2e
@pytest.mark.timeout(600)
@pytest.mark.skipif(shutil.which("ray") is None, reason="ray is large: pip install 'ray[default]'")
async def test_a_program_at_ray(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", "")
    monkeypatch.setenv("RAY_AUTH_TOKEN", RAY_TOKEN)
    let_programs_attach(tmp_path)

    async def attempt(stub: ContextStub, code: str, given: Any = None) -> Any:
        asked = RayPayload(command=["python", "-c", code], stop_seconds=2)
        return await base.run(stub, RayEngine(api, asked), given)

    async with ray(tmp_path) as rig:
        api = RayApi(rig.flags[1])
        stub = ContextStub()
        code = "import attached; job = attached.attach(); print('$HOME'); job.result(job.payload)"
        assert await attempt(stub, code, {"price": "$5 ${A}"}) == {"price": "$5 ${A}"}
        assert "$HOME" in "\n".join(stub.lines)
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
        assert await names_of_all(api) == []
        await api.close()

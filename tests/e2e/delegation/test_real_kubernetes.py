"""Jobs on a real Kubernetes. They run only if QUORATE_TEST_NAMESPACE names a namespace to use.

    chaos/live/kubernetes/one_node.sh up python.tar
    QUORATE_TEST_NAMESPACE=default chaos/live/kubernetes/one_node.sh run \\
        .venv/bin/python -m pytest tests/e2e/delegation/test_real_kubernetes.py

The cluster needs an image with Python: QUORATE_TEST_IMAGE, or else python:3.15-slim.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from chaos.live.kubernetes.__main__ import kubectl
from quorate import RetryLater, attached
from quorate.contrib.engines import base
from quorate.contrib.engines.kubernetes.credentials import find_api_credentials
from quorate.contrib.engines.kubernetes.engine import SUSPENDED, KubernetesApi, KubernetesEngine
from quorate.contrib.engines.kubernetes.task_payload import KubernetesPayload
from quorate.contrib.engines.program_output_parser import GAP_NOTICE
from quorate.testing import ContextStub

NAMESPACE = os.environ.get("QUORATE_TEST_NAMESPACE", "")
IMAGE = os.environ.get("QUORATE_TEST_IMAGE", "python:3.15-slim")
pytestmark = [
    pytest.mark.real,
    pytest.mark.timeout(240),
    pytest.mark.skipif(not NAMESPACE, reason="QUORATE_TEST_NAMESPACE names no namespace"),
]

HEAD = Path(attached.__file__).read_text() + "\nimport signal, time\njob = attach()\n"
# A program that answers SIGTERM with exit code 0.
GRACEFUL = """
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
print("ready", flush=True)
time.sleep(job.payload)
job.result(7)
"""


class Run:
    def __init__(self, api: KubernetesApi) -> None:
        self.api, self.stub = api, ContextStub()
        self.name = ""

    def attempt(self, code: str, given: Any = None, **fields: Any) -> asyncio.Task[Any]:
        fields = {"image": IMAGE, "entrypoint": ["python", "-c", HEAD + code], **fields}
        stub, asked = self.stub, msgspec.convert(fields, KubernetesPayload)
        engine = KubernetesEngine(self.api, asked, lambda text: stub.progress(message=text))
        start = engine.start

        async def start_named(name: str, environment: Any) -> bool:
            self.name = name
            return await start(name, environment)

        engine.start = start_named  # type: ignore[method-assign]
        return asyncio.create_task(base.run_on_engine(stub, engine, given))

    async def until(self, task: asyncio.Task[Any], is_so: Callable[[], Any]) -> None:
        while not is_so():
            assert not task.done(), task.result()
            await asyncio.sleep(0.05)

    async def abandon(self, task: asyncio.Task[Any]) -> None:
        """Simulates the death of the worker, and prepares the next attempt."""
        task.cancel()
        await asyncio.wait((task,))
        self.stub = ContextStub(attempt=self.stub.attempt + 1, after=self.stub)

    async def kubectl(self, *words: str) -> str:
        return await kubectl("-n", NAMESPACE, *words)

    async def suspend(self, value: str) -> None:
        await self.kubectl("patch", "job", self.name, "-p", f'{{"spec": {{"suspend": {value}}}}}')

    async def completed(self) -> None:
        await self.kubectl("wait", "--for=condition=Complete", f"job/{self.name}", "--timeout=90s")


@pytest.fixture
async def run() -> AsyncIterator[Run]:
    api = KubernetesApi(find_api_credentials(), NAMESPACE)
    yield Run(api)
    await base.wait_removed()
    await api.close()


async def test_values_arrive_unchanged(run: Run) -> None:
    text = "pa$$word $$$ $(QUORATE_JOB_ID) $$(HOME) ${A} ä\\\n$"
    large = text * 3000
    code = f"job.result([job.payload, os.environ['A'], sys.argv[1], {text!r}])"
    assert await run.attempt(code, large, env={"A": text}, command=[text]) == [large, *[text] * 3]


async def test_a_suspended_job_is_waited_for(run: Run) -> None:
    task = run.attempt(GRACEFUL, 10)
    await run.until(task, lambda: run.stub.lines)
    await run.suspend("true")
    await run.until(task, lambda: (None, SUSPENDED) in run.stub.reports)
    await run.abandon(task)
    task = run.attempt(GRACEFUL)
    await run.until(task, lambda: (None, SUSPENDED) in run.stub.reports)
    await run.suspend("false")
    assert await task == 7


async def test_a_deleted_pod_has_not_succeeded(run: Run) -> None:
    task = run.attempt(GRACEFUL, 100)
    await run.until(task, lambda: run.stub.lines)
    await run.kubectl("delete", "pods", "-l", f"job-name={run.name}", "--wait=false")
    with pytest.raises(RetryLater, match="start again in a new pod"):
        await task


async def test_a_deadline_fails_the_job(run: Run) -> None:
    with pytest.raises(base.WorkFailed, match="activeDeadlineSeconds"):
        await run.attempt(GRACEFUL, 100, manifest={"spec": {"activeDeadlineSeconds": 5}})


async def test_a_pod_that_was_cleared_away_has_not_succeeded(run: Run) -> None:
    task = run.attempt(GRACEFUL, 4)
    await run.until(task, lambda: run.stub.lines)
    await run.abandon(task)
    await run.completed()
    await run.kubectl("delete", "pods", "-l", f"job-name={run.name}")
    with pytest.raises(base.WorkFailed, match="its log cannot be read"):
        await run.attempt(GRACEFUL)


async def test_a_result_is_found_after_the_log_was_rotated(run: Run) -> None:
    """Every 10 s, the kubelet rotates the logs that are larger than 10 MiB."""
    code = (
        "for n in range(50): print('old', n, flush=True)\n"
        "time.sleep(4); print(('x' * 9999 + '\\n') * 1200, flush=True)\n"
        "time.sleep(20); print('new'); job.result(7)"
    )
    task = run.attempt(code)
    await run.until(task, lambda: "old 49" in "".join(run.stub.lines))
    await run.abandon(task)
    await run.completed()
    assert await run.attempt(code) == 7
    assert "\n".join(run.stub.lines).splitlines() == [GAP_NOTICE, "new"]

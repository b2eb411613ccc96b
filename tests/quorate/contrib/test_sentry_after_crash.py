"""Sentry hears of a job whose worker has died."""

import asyncio
import json
import os
import sys
from pathlib import Path

import pytest

from quorate import Client
from quorate.testing import local_node

pytestmark = pytest.mark.usefixtures("forked")

HERE = Path(__file__).parent


@pytest.mark.real
async def test_the_next_worker_reports_a_crash_once(tmp_path: Path) -> None:
    for name in ("sentry_sdk", "opentelemetry.sdk"):
        pytest.importorskip(name, reason=f"{name} is not installed")

    def reported() -> list[tuple[str, str]]:
        lines = [
            line for file in tmp_path.glob("event-*") for line in file.read_text().splitlines()
        ]
        events = map(json.loads, lines)
        return sorted((e["tags"]["job_id"], e["exception"]["values"][0]["type"]) for e in events)

    async with local_node() as url, Client([url]) as client:
        env = {**os.environ, "WATCHED_FOLDER": str(tmp_path), "QUORATE_NODES": url}
        command = [sys.executable, "-m", "quorate", "worker", "watched_tasks:app"]
        expected: list[tuple[str, str]] = []
        for _ in range(3):
            worker = await asyncio.create_subprocess_exec(*command, env=env, cwd=HERE)
            try:
                async with asyncio.timeout(40):
                    while len(reported()) < len(expected):  # noqa: ASYNC110
                        await asyncio.sleep(0.1)
                await (await client.submit("takes_number", 1)).wait(40)
                job = await client.submit("crashes_worker", max_retries=0)
                assert (await job.wait(40)).status == "failed"
                assert reported() == expected
                expected.append((job.id, "worker_lost"))
            finally:
                if worker.returncode is None:
                    worker.kill()
                await worker.wait()

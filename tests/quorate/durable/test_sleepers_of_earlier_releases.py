"""Functions that went to sleep on the real nodes and workers of earlier releases finish after an
upgrade. When they are cancelled, they clean up if their worker had found their clean-up."""

import asyncio
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import sleepers
from sleepers import app

from quorate import Worker
from quorate.testing import free_port, local_node, replay_jobs
from tests.releases import python_of_old_releases

pytestmark = pytest.mark.counts_work


ROOT = Path(__file__).parents[3]
RELEASES = {"d1abf51f": (), "cca27a22": ("after_timeout",)}  # The first recorded no timeouts.


def put_to_sleep(commit: str, folder: Path, listen: str) -> list[str]:
    archive = ["git", "archive", "-o", f"{folder}/code.zip", commit, "quorate", "cluster"]
    if not shutil.which("git") or subprocess.run(archive, cwd=ROOT, check=False).returncode:
        pytest.skip(f"needs git and a checkout that contains commit {commit}")
    shutil.unpack_archive(folder / "code.zip", folder)
    printed = subprocess.check_output(
        [python_of_old_releases(), sleepers.__file__, "data", listen, *RELEASES[commit]],
        cwd=folder, env={**os.environ, "PYTHONPATH": str(folder)}, timeout=200,
    )  # fmt: skip
    package, job_ids = json.loads(printed)
    assert Path(package).is_relative_to(folder)
    return [*job_ids]


@pytest.mark.real
@pytest.mark.timeout(300)
@pytest.mark.parametrize("commit", RELEASES)
async def test_sleepers_finish_or_clean_up(commit: str, tmp_path: Path) -> None:
    listen = f"127.0.0.1:{free_port()}"
    job_ids = await asyncio.to_thread(put_to_sleep, commit, tmp_path, listen)
    sleepers.effects.clear()
    async with local_node(tmp_path / "data", listen=listen) as url:
        app.use_nodes(url)
        await app.client.transport.json("POST", "/v1/cluster/upgrade", {})
        assert [each.verdict for each in await replay_jobs(app)] == ["resumes"] * len(job_ids)
        expected = []
        for job_id in job_ids[::2]:
            cleans_up = any(step.kind == "clean_up" for step in await app.client.jobs.steps(job_id))
            expected += [("cancelled", ["release"] * cleans_up), ("completed", ["ship", "release"])]
        await app.client.jobs.cancel_many(job_ids[::2])
        await app.client.events.send("paid")
        async with Worker(app, slots=50):
            statuses = [(await app.handle(each).wait(60)).status for each in job_ids]
        await app.close()
    found = [*zip(statuses, (sleepers.effects.pop(each, []) for each in job_ids), strict=True)]
    assert found == expected and not sleepers.effects
    assert commit != "cca27a22" or found[0] == ("cancelled", ["release"])

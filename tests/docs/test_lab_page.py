"""Runs the shell blocks of the lab's five exercises from their page, in one shell."""

import asyncio
import os
import re
import shutil
import signal
import sys
from pathlib import Path

import pytest

from tests.e2e.conftest import output_of

ROOT = Path(__file__).parents[2]
LAB = (ROOT / "docs/use/http.md").read_text().partition("## The lab")[2]
BLOCKS = re.findall(r"```sh\n(.*?)```", LAB, re.DOTALL)
END = "end of block"
# The page's address is fixed. The script refuses to start if something else listens there.
READY = "until curl -s localhost:8000/stats | grep -q '\"active_workers\":2'; do sleep 0.2; done"


def test_the_page_has_five_exercises_and_make_starts_the_script() -> None:
    assert (len(re.findall(r"^### \d\. ", LAB, re.MULTILINE)), len(BLOCKS)) == (5, 6)
    assert "examples/lab.sh up" in (ROOT / "Makefile").read_text()


@pytest.mark.real
@pytest.mark.timeout(400)
@pytest.mark.skipif(
    not (shutil.which("curl") and shutil.which("jq")), reason="the lab needs curl and jq"
)
async def test_the_exercises_run_word_for_word(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LAB_PYTHON", sys.executable)
    lab = await asyncio.create_subprocess_exec(
        ROOT / "examples/lab.sh", "up", stdout=asyncio.subprocess.PIPE, start_new_session=True
    )
    try:
        assert lab.stdout is not None
        assert (await lab.stdout.readline()).startswith(b"Started"), "port 8000 is in use"
        script = f'\necho "{END}"\n'.join([f"set -e; {READY}", *BLOCKS])
        output = await output_of("bash", "-c", script)
    finally:
        if lab.returncode is None:
            os.killpg(lab.pid, signal.SIGINT)
        await lab.communicate()
    first, delayed, crash, retries, scaling = [part.strip() for part in output.split(END)[2:]]
    assert first.splitlines()[0] == "completed after attempt 1"
    assert delayed.splitlines()[:2] == ["pending", "completed after attempt 1"]
    assert delayed.endswith(":00.000Z")
    assert re.search(r"Killed (worker-\d)\.\ncompleted after attempt 2\nStarted \1\.", crash)
    assert retries.splitlines()[0] == "failed after attempt 3"
    assert "job_retries_total" in retries
    assert int(scaling.splitlines()[0]) > 0
    assert int(scaling.splitlines()[-1]) == 3
    assert not (ROOT / "build/lab/8000").exists()

"""A stop signal that arrives while the worker's loop is blocked, or while a program starts."""

import os
import signal
import sys
from pathlib import Path

import pytest
from observed_nodes import ObservedNode, StartProcess

from quorate.utils.new_session import start_in_new_session

pytestmark = [pytest.mark.counts_work, pytest.mark.real]


APP = """
import signal
from quorate import Scheduler

app = Scheduler(name="shop")

@app.task(name="signals")
async def signals():
    signal.raise_signal(signal.SIGTERM)
"""


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_no_job_starts_between_the_signal_and_the_next_turn_of_the_loop(
    observed: ObservedNode, start_process: StartProcess, protocol: str
) -> None:
    process = await start_process(APP, "--protocol", protocol)
    await observed.api("POST", "/v1/jobs/batch", [{"name": "signals", "max_retries": 0}] * 4)
    await process.communicate()
    assert process.returncode == 0
    assert sorted(map(observed.status, range(1, 5))) == ["completed", *["pending"] * 3]


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_only_a_program_that_never_ran_is_started_again(tmp_path: Path) -> None:
    def die_once() -> None:
        if not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    argv = ["sh", "-c", "echo ran >> notes; kill $$"]
    with start_in_new_session(argv, cwd=tmp_path, preexec_fn=die_once) as process:
        assert process.wait() == -signal.SIGTERM
    assert (tmp_path / "notes").read_text() == "ran\n"

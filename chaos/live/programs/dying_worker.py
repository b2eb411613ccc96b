"""`quorate worker`, patched to kill itself between uploading an output and reporting it.

    python -m chaos.live.programs.dying_worker APP --nodes URL --large-outputs file:///store

It dies at random, once for each file in the folder that QUORATE_DEATHS names."""

import os
import random
import signal
import sys
from pathlib import Path

from quorate.cli import main
from quorate.clients.large_outputs import LargeOutputStore

DEATHS_VARIABLE = "QUORATE_DEATHS"
CHANCE = 0.3

_put = LargeOutputStore.put


def put(self: LargeOutputStore, job_id: int, attempt: int, output: bytes, mark: str = "") -> bytes:
    reference = _put(self, job_id, attempt, output, mark)
    if random.random() < CHANCE:
        for death in Path(os.environ[DEATHS_VARIABLE]).iterdir():
            death.unlink(missing_ok=True)
            os.kill(os.getpid(), signal.SIGKILL)
    return reference


if __name__ == "__main__":
    LargeOutputStore.put = put  # type: ignore[method-assign]
    sys.exit(main(["worker", *sys.argv[1:]]))

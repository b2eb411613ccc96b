"""Runs one case on a library's real worker, with a Redis of its own."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from chaos.live.processes import ROOT
from quorate.testing import free_port

from .apps import ledger

BIN = Path(os.environ.get("RIVALS_BIN", ROOT / "build/rivals/bin"))
APPS = Path(__file__).with_name("apps")
QUIET_SECONDS = 7.0  # A job without an event for so long has ended. See `ledger.HANG_SECONDS`.
PATIENCE_SECONDS = 120.0
SIGNALS = {"shutdown": signal.SIGTERM, "shutdown_by_sigint": signal.SIGINT}


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, "the case did not get that far: see the file `output`"
        time.sleep(0.05)


class Rival:
    """One case of one library, in an empty folder."""

    def __init__(self, library: str, case: str, folder: Path) -> None:
        self._module = f"on_{library.lower().replace('-', '_')}"
        self._case = case
        self._folder = folder
        self._port = free_port()
        self._environment = os.environ | {
            "PATH": f"{BIN}:{os.environ['PATH']}",
            # A library may have a folder of packages of its own.
            "PYTHONPATH": f"{APPS}:{BIN.parent / self._module}",
            "RIVALS_CASE": case,
            "RIVALS_REDIS": f"redis://127.0.0.1:{self._port}",
        }

    def evaluate(self, expression: str) -> str:
        """Returns the JSON of an expression that uses the names of the library's application."""
        code = f"from {self._module} import *; import json; print(json.dumps({expression}))"
        return subprocess.check_output(
            [BIN / "python", "-c", code], cwd=self._folder, env=self._environment, text=True
        )

    def events(self) -> list[str]:
        return ledger.events(self._case, self._folder)

    def run(self) -> list[str]:
        """Returns the job's events. In a shutdown, a signal ends the first worker."""
        with self._process(f"redis-server --bind 127.0.0.1 --port {self._port} --save ''"):
            wait_until(lambda: "Ready to accept" in (self._folder / "output").read_text())
            worker = json.loads(self.evaluate(f"enqueue({self._case!r}) or WORKER"))
            if self._case in SIGNALS:
                with self._process(worker) as first:
                    wait_until(self.events)
                    first.send_signal(SIGNALS[self._case])
                    with suppress(subprocess.TimeoutExpired):  # Taskiq's worker may never exit.
                        first.wait(ledger.SLOW_SECONDS + QUIET_SECONDS)
            with self._process(worker):
                wait_until(self.events)
                self._wait_for_quiet()
        return self.events()

    def _wait_for_quiet(self) -> None:
        seen = None
        while seen != (events := self.events()) and len(events) <= ledger.STARTS_MAX:
            seen = events
            time.sleep(QUIET_SECONDS + (ledger.SLOW_SECONDS if self._case in SIGNALS else 0))

    @contextmanager
    def _process(self, command: str) -> Iterator[subprocess.Popen[bytes]]:
        with (self._folder / "output").open("a") as output:
            process = subprocess.Popen(
                ["sh", "-c", f"exec {command}"],
                cwd=self._folder,
                env=self._environment,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

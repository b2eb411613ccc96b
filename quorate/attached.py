"""What a program says to the job that runs it, wherever it runs: in a container, a pod, a cluster.

    import quorate                      # or this file, copied into the image under any name

    job = quorate.attach(payload={"epochs": 3})   # the payload of a run by hand
    for epoch in range(job.payload["epochs"]):
        job.progress(epoch / job.payload["epochs"], f"epoch {epoch}")
    job.result({"loss": 0.07})

Run by hand it does the same, and tells nobody. It needs the standard library only, Python 3.8 or
later, and no network, address or key: what is said is lines on the standard output, each with a
mark that only this run knows. Who watches the job reads them from the engine's log and takes them
out of it. What the job gives comes in variables of the environment.
"""

from __future__ import annotations

import atexit
import json
import os
import sys
import threading
import zlib
from contextlib import suppress
from types import TracebackType
from typing import Any

OUTPUT = 1  # the descriptor that engines read; what Python calls sys.stdout may be something else
LINE_BYTES_MAX = 4000  # below what a pipe takes as a whole, so that no other line comes between


class Attached:
    """The job that runs this program."""

    def __init__(self, payload: Any = None) -> None:
        """`payload`: what there is to do if no job runs the program."""
        self._mark = os.environ.get("QUORATE_MARK", "")
        self._lock = threading.Lock()
        self._said = 0
        self._result_sum: int | None = None
        self.is_attached = bool(self._mark)
        self.id = os.environ.get("QUORATE_JOB_ID", "")
        self.attempt = int(os.environ.get("QUORATE_ATTEMPT") or 1)
        self.name = os.environ.get("QUORATE_TASK", "")
        self.queue = os.environ.get("QUORATE_QUEUE", "")
        self.metadata: dict[str, str] = _read("QUORATE_METADATA") or {}  # as it was submitted with
        self.payload = _read("QUORATE_PAYLOAD") if self.is_attached else payload
        self.last_checkpoint = _read("QUORATE_CHECKPOINT")

    def progress(self, fraction: float | None = None, message: str | None = None) -> None:
        """How far it is, from 0 to 1, and what it is doing."""
        self.say("progress", [fraction, message])

    def checkpoint(self, state: Any) -> None:
        """Keeps where the work is: `last_checkpoint` of the next attempt. JSON, at most 12 KiB."""
        self.say("checkpoint", state)
        self.last_checkpoint = state

    def log(self, *parts: object) -> None:
        """A line in the job's log, as everything is that the program prints."""
        print(*parts, flush=True)

    def result(self, value: Any) -> None:
        """What the job returns if the program then ends with exit code 0: any JSON value."""
        self.say("result", value)

    def _close(self, pid: int) -> None:
        """Writes the closing line: the checksum of the result, which the log may have lost."""
        if pid == os.getpid():  # A forked child inherits the exit handler.
            with suppress(OSError, ValueError):  # The program may have closed its output.
                self.say("closed", self._result_sum)

    def fail(self, message: str, retry: bool | float = True) -> None:
        """Ends the program, and fails the job. `retry`: False for never again, or after how many
        seconds; True leaves that to the job."""
        self.say("failure", ["", message, retry])
        raise SystemExit(message)

    def __enter__(self) -> Attached:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """An exception is how the job fails."""
        if isinstance(error, Exception):
            self.say("failure", [type(error).__name__, str(error), True])

    def say(self, what: str, value: Any) -> None:
        """What the methods here say, and what libraries may say for them."""
        text = json.dumps(
            {what: value}, allow_nan=False
        )  # raises for what is no JSON, also by hand
        if not self._mark:
            return
        sys.stdout.flush()
        with self._lock:
            if what == "result":
                if self._result_sum is None:
                    atexit.register(self._close, os.getpid())
                self._result_sum = zlib.crc32(text.encode("ascii"))
            self._said += 1
            head = f"{self._mark}{os.getpid():x}-{self._said:x}"
            size = LINE_BYTES_MAX - len(head)
            for start in range(0, len(text), size):
                end = "." if start + size >= len(text) else "+"
                line = f"{head}{end}{text[start : start + size]}\n".encode("ascii")
                while line:
                    line = line[os.write(OUTPUT, line) :]


def _read(name: str) -> Any:
    """A value that may be spread over several variables, as one takes 128 KiB on Linux."""
    parts: list[str] = []
    while (part := os.environ.get(f"{name}_{len(parts)}")) is not None:
        parts.append(part)
    return json.loads("".join(parts)) if parts else None


def attach(payload: Any = None) -> Attached:
    """The job that runs this program, or, run by hand, something like it with this `payload`."""
    return Attached(payload)

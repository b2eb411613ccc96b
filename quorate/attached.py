"""Lets a program in a container, a pod or another engine report to the job that runs it.

    import quorate                      # or this file, copied into the image under any name

    job = quorate.attach(payload={"epochs": 3})   # the payload of a run by hand
    for epoch in range(job.payload["epochs"]):
        job.progress(epoch / job.payload["epochs"], f"epoch {epoch}")
    job.result({"loss": 0.07})

Outside a job the program runs the same way, but reports nothing. This file needs only the standard
library of Python 3.8 or later, and no network or API key. Reports are lines on stdout with a marker
that only this run knows. The worker extracts them from the engine's log. The job's inputs arrive in
environment variables.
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

OUTPUT = 1  # The real stdout, because `sys.stdout` may be redirected.
LINE_BYTES_MAX = 4000  # Below the size of an atomic pipe write, so that lines never interleave.


class Attached:
    """The job that runs this program: its inputs, and methods to report progress and a result.

    Attributes:
        is_attached: Whether a job runs this program.
        id: The id of the job.
        public_id: The job's idempotency key for other systems: see `Context`.
        attempt: The number of this attempt.
        name: The name of the task.
        queue: The queue of the job.
        run_date: The logical date of a scheduled run as ISO 8601 text, or None.
        nominal_at: The time for which the run was scheduled as ISO 8601 text, or None.
        interval_start: The start of the run's data interval as ISO 8601 text, or None.
        interval_end: The end of that interval as ISO 8601 text, or None.
        metadata: The metadata of the job.
        payload: The payload of the job.
        last_checkpoint: The value that an earlier attempt last passed to `checkpoint`, or None.
    """

    def __init__(self, payload: Any = None) -> None:
        """Reads the job from the environment. `payload` is used only when the program runs outside
        a job."""
        self._marker = os.environ.get("QUORATE_MARK", "")
        self._lock = threading.Lock()
        self._report_count = 0
        self._result_checksum: int | None = None
        self.is_attached = bool(self._marker)
        self.id = os.environ.get("QUORATE_JOB_ID", "")
        self.public_id = os.environ.get("QUORATE_PUBLIC_ID")
        self.attempt = int(os.environ.get("QUORATE_ATTEMPT") or 1)
        self.name = os.environ.get("QUORATE_TASK", "")
        self.queue = os.environ.get("QUORATE_QUEUE", "")
        self.run_date = os.environ.get("QUORATE_RUN_DATE")
        self.nominal_at = os.environ.get("QUORATE_NOMINAL_AT")
        self.interval_start = os.environ.get("QUORATE_INTERVAL_START")
        self.interval_end = os.environ.get("QUORATE_INTERVAL_END")
        self.metadata: dict[str, str] = _read_json_variable("QUORATE_METADATA") or {}
        self.payload = _read_json_variable("QUORATE_PAYLOAD") if self.is_attached else payload
        self.last_checkpoint = _read_json_variable("QUORATE_CHECKPOINT")

    def progress(self, fraction: float | None = None, message: str | None = None) -> None:
        """Reports the job's progress as a fraction from 0 to 1, with an optional message."""
        self.say("progress", [fraction, message])

    def checkpoint(self, state: Any) -> None:
        """Saves a JSON value of at most 12 KiB, which the next attempt gets as
        `last_checkpoint`. A value that would change, such as a tuple, fails the job."""
        if json.loads(json.dumps(state, allow_nan=False)) != state:
            self.fail("the checkpoint would change in JSON: use lists, and str keys", retry=False)
        self.say("checkpoint", state)
        self.last_checkpoint = state

    def log(self, *parts: object) -> None:
        """Prints a line. Like all the program's output, it goes into the job's log."""
        print(*parts, flush=True)

    def result(self, value: Any) -> None:
        """Sets the job's result to a JSON value. It counts only if the program exits with code
        0."""
        self.say("result", value)

    def _report_checksum(self, pid: int) -> None:
        """Reports the checksum of the result when the program exits, so that the worker can detect
        a result that the engine's log has lost."""
        if pid == os.getpid():  # A forked child inherits the exit handler.
            with suppress(OSError, ValueError):  # The program may have closed its output.
                self.say("closed", self._result_checksum)

    def fail(self, message: str, retry: bool | float = True) -> None:
        """Fails the attempt and exits the program.

        Args:
            retry: True follows the job's retry policy, False forbids a retry, and a number retries
                after that many seconds.
        """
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
        """Reports an exception from the `with` block as the attempt's failure."""
        if isinstance(error, Exception):
            self.say("failure", [type(error).__name__, str(error), True])

    def say(self, what: str, value: Any) -> None:
        """Writes a report of the kind `what` to stdout. The other methods and libraries use
        this."""
        text = json.dumps(
            {what: value}, allow_nan=False
        )  # Raises for invalid JSON outside a job, too.
        if not self._marker:
            return
        sys.stdout.flush()
        with self._lock:
            if what == "result":
                if self._result_checksum is None:
                    atexit.register(self._report_checksum, os.getpid())
                self._result_checksum = zlib.crc32(text.encode("ascii"))
            self._report_count += 1
            head = f"{self._marker}{os.getpid():x}-{self._report_count:x}"
            size = LINE_BYTES_MAX - len(head)
            for start in range(0, len(text), size):
                end = "." if start + size >= len(text) else "+"
                line = f"{head}{end}{text[start : start + size]}\n".encode("ascii")
                while line:
                    line = line[os.write(OUTPUT, line) :]


def _read_json_variable(name: str) -> Any:
    """Reads a JSON value that is split over numbered variables, as Linux limits each to 128 KiB."""
    parts: list[str] = []
    while (part := os.environ.get(f"{name}_{len(parts)}")) is not None:
        parts.append(part)
    return json.loads("".join(parts)) if parts else None


def attach(payload: Any = None) -> Attached:
    """Returns the job that runs this program. Outside a job, returns a stand-in with `payload`."""
    return Attached(payload)

"""Runs a task's function as the program of a container, a pod, or a Ray or Dask job:

    python -m quorate.delegation.inside shop resize

The application and Quorate have to be installed there. The function is run by the code that a
worker's child processes use. Messages for the worker are sent through `quorate.attached`.
"""

import json
import logging
import os
import signal
import socket
import sys
import threading
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

from ..attached import Attached, attach
from . import process_messages as wire
from .process_child import Process

STOP_SECONDS = 2  # The time for a function to notice `ctx.cancelled`.
SIGTERM_EXIT_CODE = 143  # 128 + SIGTERM
NO_STEPS = (
    "Steps and waits are not available in a function that runs on an external engine. Call this "
    "task with ctx.call from a durable function, or save its progress with ctx.checkpoint."
)


class InProcessWorker:
    """Stands in for the worker inside a container or another engine. It sends one job to the pool
    process code, which runs in the same process, and forwards the reports through `Attached`."""

    def __init__(self, link: socket.socket, job: Attached) -> None:
        self._link = link
        self._job = job
        self._lock = threading.Lock()
        self._stops: SimpleQueue[None] = SimpleQueue()  # `put` is safe in a signal handler.
        self.exit_code = 1

    def send(self, message: wire.ToProcess) -> None:
        with self._lock:
            self._link.sendall(wire.encode_frame(message))

    def serve(self, module: str, name: str) -> None:
        """Sends the job to the pool process code, and handles its messages until the job ends. This
        runs in a thread, because the task's function needs the main thread."""
        path = os.path.abspath(sys.argv[0])  # noqa: PTH100 - as the process reads it
        self.send(wire.Initialize([module], path, sys.path, logging.INFO))
        while (message := self._read()) is not None:
            if isinstance(message, wire.Ready) and not message.error:
                # The function's log records arrive through its context.
                logging.getLogger().handlers[:] = [logging.NullHandler()]
                self.send(self._run_message(module, name))
            elif isinstance(message, wire.Ready):
                self._fail("", f"The engine cannot import {module}: {message.error}", retry=False)
                break
            elif isinstance(message, wire.Ended):
                self._report_outcome(message)
                break
            else:
                self._handle(message)
        self._link.shutdown(socket.SHUT_RDWR)

    def _run_message(self, module: str, name: str) -> wire.Run:
        job = self._job
        failures, retries = (
            int(os.environ.get(name) or 0) for name in ("QUORATE_FAILURES", "QUORATE_MAX_RETRIES")
        )
        return wire.Run(
            module=module,
            name=name,
            job_number=int(job.id or 0),
            attempt=job.attempt,
            queue=job.queue,
            failures=failures,
            max_retries=retries,
            worker_id="",
            left_seconds=0.0,
            payload=(job.payload or "").encode(),
            checkpoint=(job.last_checkpoint or "").encode(),
            public_id=job.public_id,
            keeps_types=False,
        )

    def _handle(self, message: Any) -> None:
        if isinstance(message, wire.LogLine | wire.TimeoutStack):
            self._job.log(message.text)
        elif isinstance(message, wire.ProgressReport):
            self._job.progress(message.fraction, message.message)
        elif isinstance(message, wire.Checkpoint):
            self._job.checkpoint(message.state.decode())
        elif isinstance(message, wire.CostReport):
            self._job.say("used", [message.key, message.amount])
        elif isinstance(message, wire.PublicIdRead):
            self._job.say("public_id_read", True)
        elif isinstance(message, wire.StoreRequest) and message.metadata:
            self.send(wire.StoreResponse(message.number, json.dumps(self._job.metadata).encode()))
        elif isinstance(message, wire.StoreRequest):
            self.send(wire.StoreResponse(message.number, b"", NO_STEPS))

    def _report_outcome(self, outcome: wire.Ended) -> None:
        if isinstance(outcome, wire.Done) and not outcome.has_seen_stop:
            output = None if outcome.output is None else json.loads(outcome.output)
            self._job.result(output)
            self.exit_code = 0
        elif isinstance(outcome, wire.Failed):
            if outcome.traceback:
                self._job.log(outcome.traceback)
            retry: bool | float = outcome.retryable
            if retry and outcome.retry_after_ms is not None:
                retry = outcome.retry_after_ms / 1000
            if outcome.is_outage or outcome.keeps_backoff:
                self._job.say("outage", [outcome.is_outage, outcome.keeps_backoff])
            self._fail(
                outcome.error_type, outcome.message, retry=retry, postpones=outcome.postpones
            )
        elif isinstance(outcome, wire.Restarted):
            self._fail("BeginAgain", NO_STEPS, retry=False)
        else:
            self.exit_code = SIGTERM_EXIT_CODE

    def _fail(
        self, error_type: str, message: str, *, retry: bool | float, postpones: bool = False
    ) -> None:
        self._job.say("failure", [error_type, message, retry, postpones])

    def _read(self) -> Any:
        body = wire.receive(self._link)
        return None if body is None else wire.decode_to_worker(body)

    def forward_stop(self) -> None:
        """Waits in a thread for `stop`, and tells the function. Sending takes a lock."""
        self._stops.get()
        with suppress(OSError):  # The job has ended.
            self.send(wire.Stop())

    def stop(self, *_: object) -> None:
        """Handles SIGTERM: tells the function to stop, and exits shortly afterwards."""
        self._stops.put(None)
        signal.signal(signal.SIGALRM, lambda *_: os._exit(SIGTERM_EXIT_CODE))
        signal.alarm(STOP_SECONDS)


def main() -> int:
    module, name = sys.argv[1:]
    worker_end, process_end = socket.socketpair()
    worker = InProcessWorker(worker_end, attach())
    signal.signal(signal.SIGTERM, worker.stop)
    thread = threading.Thread(target=worker.serve, args=(module, name), daemon=True)
    thread.start()
    threading.Thread(target=worker.forward_stop, daemon=True).start()
    with process_end:
        Process(process_end).serve()
    thread.join()
    return worker.exit_code

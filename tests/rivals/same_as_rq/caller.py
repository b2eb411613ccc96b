"""Calls or submits the samples of one module, and writes their outcomes to a JSON file.

This program runs in the environment that has the libraries. Its argument is the folder of the run.
"""

import asyncio
import faulthandler
import inspect
import json
import os
import sys
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

from .declaration import QUEUE, SAMPLES, WAY, Sample

Outcome = dict[str, Any]
AwaitOutcome = Callable[[], Outcome]
START_S = 120  # for the worker's start and its imports


def call_directly(sample: Sample, folder: str) -> AwaitOutcome:
    faulthandler.dump_traceback_later(sample.timeout + START_S, exit=True)  # if the call hangs
    try:
        result = sample.function(folder, *sample.args, **sample.kwargs)
        outcome = {"result": asyncio.run(result) if inspect.iscoroutine(result) else result}
    except Exception as error:
        outcome = {"error": type(error).__name__, "detail": str(error)}
    faulthandler.cancel_dump_traceback_later()
    return lambda: outcome


def enqueue_on_rq(sample: Sample, folder: str) -> AwaitOutcome:
    from redis import Redis
    from rq import Queue

    queue = Queue(QUEUE, connection=Redis.from_url(os.environ["SAMPLE_REDIS"]))
    args = (folder, *sample.args)
    job = queue.enqueue_call(sample.function, args, dict(sample.kwargs), timeout=sample.timeout)

    def outcome() -> Outcome:
        deadline = time.monotonic() + sample.timeout + START_S
        while (ended := job.latest_result()) is None:
            if time.monotonic() > deadline:
                return {"error": "no outcome", "detail": str(job.get_status())}
            time.sleep(0.05)
        if ended.type == ended.Type.SUCCESSFUL:
            return {"result": ended.return_value}
        return {"error": _exception_name(ended.exc_string), "detail": ended.exc_string}

    return outcome


def _exception_name(traceback: str) -> str:
    last = traceback.rpartition("Traceback (most recent call last):\n")[2]
    line = next(line for line in last.splitlines() if not line.startswith(" "))
    return line.partition(":")[0].rpartition(".")[2]


def submit_to_quorate(sample: Sample, folder: str) -> AwaitOutcome:
    from quorate import QuorateError

    try:
        handle = sample.function.submit_sync(folder, *sample.args, **sample.kwargs)
    except (QuorateError, TypeError) as error:
        refusal = {"error": "refused", "detail": repr(error)}
        return lambda: refusal

    def outcome() -> Outcome:
        try:
            job = handle.wait(sample.timeout + START_S)
        except TimeoutError as error:
            return {"error": "no outcome", "detail": str(error)}
        if job.attempt != 1:
            return {"error": f"{job.attempt} attempts", "detail": repr(job)}
        if job.status == "completed":
            return {"result": handle.result()}
        return {"error": job.error_type.rpartition(".")[2], "detail": job.error_message}

    return outcome


def outcomes_of(sample: Sample, folder: Path) -> list[Outcome]:
    start = {"direct": call_directly, "rq": enqueue_on_rq}.get(WAY, submit_to_quorate)
    outcomes = []
    for numbers in ("1", "23") if sample.overlaps else ("1", "2", "3"):
        for number in numbers:
            (folder / number).mkdir(parents=True)
        started = [start(sample, str(folder / number)) for number in numbers]
        outcomes += [await_outcome() for await_outcome in started]
    return outcomes


def main(folder: Path) -> None:
    import_module(os.environ["SAMPLE_MODULE"])
    report = {
        name: {
            "outcomes": outcomes_of(sample, folder / "calls" / name),
            "raises": sample.raises,
            "differs": sample.differs,
        }
        for name, sample in SAMPLES.items()
    }
    # A tuple counts as a list. Any other value without a JSON form keeps its type in the text.
    (folder / "report.json").write_text(json.dumps(report, default=repr))


if __name__ == "__main__":
    main(Path(sys.argv[1]))

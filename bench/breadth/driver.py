"""The process that runs workloads, with the code of the release that is measured.

It reads one order from each line of its input, and answers each with one line. A run pauses at
both ends of its `timed` block, until the benchmark has read the CPU time and orders it to continue.
"""

import asyncio
import gc
import json
import sys
import traceback
from collections.abc import Coroutine, Iterator
from contextlib import closing, contextmanager, redirect_stdout, suppress
from importlib import import_module
from operator import attrgetter
from typing import Any

from bench.breadth.workload import ROWS, Interface, Row, Run


def perform(row: Row, run: Run, runner: asyncio.Runner) -> None:
    """Runs the row's workload through its interface."""
    if row.interface is Interface.CELERY:
        celery_app = import_module("bench.breadth.programs.celery_app")
        _without_loop(row.function(run, celery_app))
        return
    from bench.breadth.application import app
    from bench.breadth.interfaces import Cli, Http, Sdk

    async def run_async() -> None:
        await row.function(run, Sdk(app, is_blocking=False))

    match row.interface:
        case Interface.ASYNC:
            runner.run(run_async())
        case Interface.BLOCKING:
            _without_loop(row.function(run, Sdk(app, is_blocking=True)))
        case Interface.KIT:
            from quorate.testing import eager

            with eager(app):
                _without_loop(row.function(run, Sdk(app, is_blocking=True)))
        case Interface.HTTP:
            with closing(Http(Sdk(app, is_blocking=True))) as http:
                _without_loop(row.function(run, http))
        case Interface.CLI:
            _without_loop(row.function(run, Cli(Sdk(app, is_blocking=True))))


def _without_loop(coroutine: Coroutine[Any, Any, None]) -> None:
    with suppress(StopIteration):
        coroutine.send(None)
        raise RuntimeError("a blocking workload has waited for an event loop")


def has_feature(public_name: str) -> bool:
    try:
        attrgetter(public_name)(import_module("quorate"))
    except AttributeError:
        return False
    return True


def _answer(**fields: object) -> None:
    print(json.dumps(fields), file=sys.__stdout__, flush=True)


def _pause(**fields: object) -> None:
    _answer(**fields)
    sys.stdin.readline()


@contextmanager
def _timed(units: int) -> Iterator[None]:
    gc.collect()  # Otherwise this block may pay for the garbage of earlier workloads.
    _pause(event="begin", units=units)
    yield
    _pause(event="end")


def _obey(order: dict[str, Any], runner: asyncio.Runner) -> None:
    import_module(order["module"])
    row = ROWS[order["row"]]
    if row.needs and not has_feature(row.needs):
        _answer(event="lacking")
        return
    perform(row, Run(order["size"], order["count"], _timed), runner)
    _answer(event="checked")


def main() -> None:
    _answer(event="ready")
    with asyncio.Runner() as runner, redirect_stdout(sys.stderr):
        for line in sys.stdin:
            try:
                _obey(json.loads(line), runner)
            except Exception:  # The benchmark reports the error, and measures the other rows.
                _answer(event="failed", error=traceback.format_exc())


if __name__ == "__main__":
    main()

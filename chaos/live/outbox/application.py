"""An application process that runs transactions, each of which writes an order and its jobs.

The process kills itself with SIGKILL where the plan says so. Each incarnation is forked from a
parent that has imported everything, so a restart takes milliseconds. The application logs one line
per transaction with the outcome that it saw.
"""

import argparse
import asyncio
import mmap
import os
import signal
import sqlite3
import sys
import threading
import time
from collections.abc import Coroutine
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

from chaos.live.outbox import plan
from chaos.live.outbox.drivers import Way, ways_to
from chaos.live.outbox.tasks import ship
from quorate.errors import QuorateError

RECONNECT_S = 0.2
PATIENCE_S = 30.0  # per transaction, because a killed server may never respond
COMMIT_S = 0.004  # a commit is probably still in flight during this time


@dataclass
class Work:
    """This process's share of the orders, and the file in which it records the outcomes."""

    url: str
    seed: int
    numbers: range
    told: Path
    rate: float  # transactions per second; 0 is unlimited
    ways: int | None = None  # how many connection types to use, cheapest first; None is all


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class Life:
    """One incarnation of the application, from its fork until it dies or finishes."""

    def __init__(self, work: Work, at: mmap.mmap) -> None:
        self._work = work
        self._parent = os.getppid()
        self._at = at  # the index of the next order, in shared memory that outlives the fork
        self._ways = [*ways_to(work.url).items()][: work.ways]
        self._open: set[str] = set()
        self._runner = asyncio.Runner()
        self._told = os.open(work.told, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def go_on(self) -> None:
        begun_s, first = time.monotonic(), place(self._at)
        for index in range(first, len(self._work.numbers)):
            if os.getppid() != self._parent:  # the parent was killed
                return
            self._at[:8] = (index + 1).to_bytes(8, "little")
            if self._work.rate:
                ahead_s = begun_s + (index - first) / self._work.rate - time.monotonic()
                time.sleep(max(ahead_s, 0))
            self._do(plan.order(self._work.seed, self._work.numbers[index]))
        for name, way in self._ways:
            if name in self._open:
                self._run(way, way.close())
        self._runner.close()

    def _run(self, way: Way, work: Coroutine[Any, Any, None]) -> None:
        if way.is_async:
            self._runner.run(asyncio.wait_for(work, PATIENCE_S))
            return
        with suppress(StopIteration):
            work.send(None)
            raise AssertionError("a blocking driver waited")

    def _do(self, order: plan.Order) -> None:
        """Runs one transaction. A failure is not retried: the database shows the outcome."""
        name, way = self._ways[order.way % len(self._ways)]
        for attempt in count(1):
            if name in self._open:
                break
            try:
                self._run(way, way.open())
                self._open.add(name)
            except Exception as error:  # each driver has its own connection errors
                if attempt * RECONNECT_S > PATIENCE_S:
                    raise RuntimeError(f"{name}: no connection: {error!r}") from error
                time.sleep(RECONNECT_S)
        try:
            self._run(way, transact(way, order))
        except Exception as error:
            self._tell(order, f"failed by {name}: {error!r}")
            self._open.discard(name)
            with suppress(Exception):
                self._run(way, way.close())
        else:
            self._tell(order, "committed" if order.end == "commit" else "rolled back")

    def _tell(self, order: plan.Order, outcome: str) -> None:
        line = " ".join(f"{time.time_ns() // 1000} {order.number} {outcome}".split())
        os.write(self._told, f"{line}\n".encode())


async def transact(way: Way, order: plan.Order) -> None:
    def maybe_die(step: str) -> None:
        if order.dies_at == step:
            die()

    await way.begin()
    maybe_die("begun")
    await way.execute(f"INSERT INTO orders (number) VALUES ({order.number})")
    maybe_die("inserted")
    for part in order.parts:
        if part.savepoint:
            await way.savepoint()
        now_ms = time.time_ns() // 1_000_000
        await way.execute(
            "INSERT INTO parts (order_number, number, written_ms) "
            f"VALUES ({part.order}, {part.number}, {now_ms})"
        )
        arguments = (part.order, part.number, part.note)
        if way.is_async:
            await ship.submit(*arguments, outbox=way.target, **part.options)
        else:
            ship.submit_sync(*arguments, outbox=way.target, **part.options)
        if part.savepoint:
            await (way.undo() if part.savepoint == "rolled back" else way.release())
    maybe_die("submitted")
    if order.end == "roll back":
        await way.roll_back()
        return
    if order.dies_at == "committing":
        threading.Timer(Random(order.number).uniform(0, COMMIT_S), die).start()
    await way.commit()
    if order.end == "die":
        die()


def place(at: mmap.mmap) -> int:
    return int.from_bytes(at[:8], "little")


def warm_up(work: Work) -> None:
    """Triggers the lazy imports once, so that the forks need not repeat them."""
    ways_to(work.url)
    with suppress(QuorateError), closing(sqlite3.connect(":memory:")) as link:
        ship.submit_sync(0, 0, "", outbox=link)


def run(work: Work) -> int:
    """Forks again after each SIGKILL, and returns the exit code of the last fork."""
    warm_up(work)
    at = mmap.mmap(-1, 8)
    while True:
        pid = os.fork()
        if pid == 0:
            Life(work, at).go_on()
            sys.exit(0)
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if code != -signal.SIGKILL:
            return code


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--url", required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--numbers", required=True, metavar="FIRST:END:STEP")
    parser.add_argument("--told", type=Path, required=True)
    parser.add_argument("--rate", type=float, default=0.0)
    parser.add_argument("--ways", type=int)
    args = parser.parse_args()
    numbers = range(*map(int, args.numbers.split(":")))
    return run(Work(args.url, args.seed, numbers, args.told, args.rate, args.ways))


if __name__ == "__main__":
    sys.exit(main())

"""Kills a table load at random points, and checks that no row is missing or duplicated.

    python -m chaos.live.tables --rows 10000000 --kills 20
    python -m chaos.live.tables --target postgresql --rows 1000000

Each attempt is a separate process, which is killed with SIGKILL during a batch. In the end, source
and target must have equal counts and checksums. Otherwise the exit code is 1 and the folder is
kept.
"""

import argparse
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random
from typing import Any

from chaos.live.databases import PostgreSQL
from chaos.live.processes import ROOT
from quorate.application.context import CURRENT, Context, Port
from quorate.contrib.tables import target_writer as writing
from quorate.contrib.tables.table_urls import open_store
from quorate.tables import copy

TARGETS = ("duckdb", "postgresql", "sqlite")
SECONDS_OF = {
    "sqlite": "CAST(strftime('%s', sold_at) AS BIGINT)",
    "duckdb": "CAST(epoch(sold_at) AS BIGINT)",
    "postgresql": "CAST(extract(epoch FROM sold_at) AS BIGINT)",
}


def make_source(path: Path, rows: int) -> str:
    """Creates the source table and returns its URL. The ids have gaps, as after deletions."""
    with closing(sqlite3.connect(path)) as database:
        database.execute(
            "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT NOT NULL, "
            "amount DECIMAL(10, 2), sold_at TIMESTAMP)"
        )
        database.execute(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) "
            "INSERT INTO orders SELECT i * 3 + i % 3, 'customer ' || (i * 7919 % 50021), "
            "i * 37 % 99991 / 100.0, datetime(1767225600 + i, 'unixepoch') FROM n",
            (rows,),
        )
        database.commit()
    return f"sqlite:///{path}"


def sums(address: str) -> tuple[int, ...]:
    """Returns the row count, the number of distinct ids, and a checksum over all values."""
    store = open_store(address)
    try:
        ((rows, ids, mixed),) = store.ask(
            "SELECT count(*), count(DISTINCT id), sum((id % 99991) * ("
            "CAST(round(amount * 100) AS BIGINT) + 7 * CAST(substr(customer, 10) AS BIGINT) "
            f"+ {SECONDS_OF[address.partition(':')[0]]} % 99991)) FROM orders"
        )
    finally:
        store.close()
    return int(rows), int(ids), int(mixed or 0)


class Telling(Port):
    """Prints the fraction of rows loaded, and then waits for a byte on stdin. So the load cannot
    finish while the process that is about to kill it is stalled."""

    def __init__(self, last: int) -> None:
        self._first, self._last = 0, last

    def report_log(self, context: Context, text: str) -> None:
        if text.startswith("Resuming after id "):
            self._first = int(text.rpartition(" ")[2])

    def report_progress(
        self, context: Context, fraction: float | None, message: str | None
    ) -> None:
        done = self._first + (fraction or 0) * (self._last - self._first)
        os.write(1, f"{done / self._last}\n".encode())
        os.read(0, 1)


def plant(mutant: str) -> None:
    """Plants a bug: the cursor is committed before its rows, as if it were stored separately."""
    if mutant != "cursor-apart":
        return
    hold = writing.TargetWriter._check_holder

    def apart(target: Any, progress: Any) -> None:
        hold(target, progress)
        target.store.commit()
        target.store.begin()

    writing.TargetWriter._check_holder = apart  # type: ignore[method-assign]


def attempt(source: str, target: str, rows: int, batch: int, mutant: str) -> None:
    """Runs one attempt of the load in this process, with a job's context."""
    plant(mutant)
    context = Context(1, 1, "load", port=Telling(rows * 3))
    CURRENT.set(lambda: context)
    copy(f"{source}#orders", f"{target}#orders", by="id", batch=batch)


@contextmanager
def target_of(kind: str, folder: Path) -> Iterator[str]:
    if kind != "postgresql":
        yield f"{kind}:///{folder}/warehouse.db"
        return
    with PostgreSQL() as server:
        yield server.new_database().url


def run(source: str, target: str, args: argparse.Namespace) -> int:
    """Restarts the load until it finishes, and returns how many attempts were killed."""
    rng = Random(args.seed)
    points, killed = sorted(rng.uniform(0, 0.95) for _ in range(args.kills)), 0
    argv = [sys.executable, "-m", "chaos.live.tables", "--mutant", args.mutant]
    argv += ["--batch", str(args.batch)]
    argv += ["--attempt", source, target, str(args.rows)]
    while True:
        process = subprocess.Popen(argv, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert process.stdin is not None and process.stdout is not None
        told_at = 0.0
        with process.stdin, process.stdout:
            for line in process.stdout:
                os.write(process.stdin.fileno(), b".")
                now = time.monotonic()
                is_first = told_at == 0.0  # its interval would include the startup
                pause_s, told_at = now - told_at, now
                if not is_first and killed < len(points) and float(line) >= points[killed]:
                    time.sleep(rng.uniform(0, pause_s))  # somewhere in the next batch
                    process.send_signal(signal.SIGKILL)
                    killed += 1
                    break
        code = process.wait()
        if code != -signal.SIGKILL:
            if code:
                raise RuntimeError(f"a load ended with exit code {code}")
            return killed


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.tables", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--target", choices=TARGETS, default="duckdb")
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument(
        "--batch", type=int, default=10_000, help="rows per batch; use at most 1%% of --rows"
    )
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--mutant", choices=("", "cursor-apart"), default="", help="plant a bug to be detected"
    )
    parser.add_argument("--attempt", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.attempt:
        source, target, rows = args.attempt
        attempt(source, target, int(rows), args.batch, args.mutant)
        return 0
    folder = Path(tempfile.mkdtemp(prefix="quorate-tables-"))
    source = make_source(folder / "shop.db", args.rows)
    with target_of(args.target, folder) as target:
        began_s = time.monotonic()
        killed = run(source, target, args)
        seconds = time.monotonic() - began_s
        before, after = sums(source), sums(target)
    print(f"{args.rows:,} rows into {args.target}, {killed} kills, {seconds:.0f} s")
    print(f"count, different ids, checksum: {before} and {after}")
    if before != after or killed < args.kills:
        print(f"FAILED; the data: {folder}")
        return 1
    shutil.rmtree(folder)
    print("CLEAN")
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""Writes orders and their jobs in one transaction, while applications, relays, nodes and the
database are killed. Each committed order must get its jobs exactly once, and no other order any.

    python -m chaos.live.outbox --database postgresql --transactions 10000 --seed 1
    python -m chaos.live.outbox --database all --minutes 60 --progress outbox.txt

With `--minutes`, new rounds start until the time is up. Each round has the next seed, the next
database, and its own processes and folder. The seed determines the transactions and the order of
the faults. The exit code is 1 after a violation, and the first failed rounds' folders are kept.
"""

import argparse
import asyncio
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Coroutine
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

from chaos.live.outbox.fault_schedules import COURSES
from chaos.live.outbox.faulty_quorate import MUTANTS
from chaos.live.outbox.stores import KINDS
from chaos.live.outbox.world import Size, Verdict, play

PROGRESS_S = 60.0
KEPT_MAX = 5  # the most folders of failed rounds to keep


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.outbox", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--database", choices=(*KINDS, "all"), default="sqlite")
    parser.add_argument("--transactions", type=int, default=10_000, help="transactions per round")
    parser.add_argument("--faults", type=int, default=Size.faults, help="faults per round")
    parser.add_argument("--rate", type=float, default=150.0, help="transactions/s; 0: unlimited")
    parser.add_argument("--ways", type=int, help="number of database drivers to use (all)")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--minutes", type=float, default=0.0, help="0 runs one round per database")
    parser.add_argument("--progress", type=Path, help="file that gets a progress line every minute")
    parser.add_argument(
        "--course", choices=(*COURSES, "all"), default="storm",
        help="fault schedule; all alternates between storm and absences",
    )  # fmt: skip
    parser.add_argument("--mutant", choices=MUTANTS, default="", help="plant a bug to be detected")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up child processes
    kinds = KINDS if args.database == "all" else (args.database,)
    courses = ("storm", "absences") if args.course == "all" else (args.course,)
    until_s = time.monotonic() + args.minutes * 60
    size = Size(args.transactions, args.faults, args.rate, ways=args.ways)
    progress = Progress(args.progress)
    failed = 0
    for index in count():
        if index >= len(kinds) and time.monotonic() > until_s:
            break
        turn, kind = divmod(index, len(kinds))
        course = courses[turn % len(courses)]
        try:
            failed += not _round(
                kinds[kind], course, args.seed + index, size, args.mutant, progress
            )
        except KeyboardInterrupt:
            progress.tell(f"interrupted in round {index + 1}")
            return 1
    progress.tell(f"{'FAILED' if failed else 'CLEAN'}: {index} rounds, {failed} with differences")
    return 1 if failed else 0


class Progress:
    """Prints progress, and also appends it to a file if one is given."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self.kept = 0

    def tell(self, text: str) -> None:
        print(text, flush=True)
        self.note(text)

    def note(self, text: str) -> None:
        if self._file is not None:
            with self._file.open("a") as file:
                file.write(f"{time.strftime('%H:%M:%S')} {text}\n")


def _round(kind: str, course: str, seed: int, size: Size, mutant: str, progress: Progress) -> bool:
    """Runs one round, and returns whether it found no violation."""
    folder, began_s = Path(tempfile.mkdtemp(prefix="quorate-outbox-")), time.monotonic()
    try:
        playing = play(kind, seed, size, COURSES[course], folder, mutant)
        verdict = asyncio.run(_told(playing, folder, progress))
    except Exception:  # a bug in Quorate or in the harness; continue with the next round
        verdict = Verdict(["it could not go on:", *traceback.format_exc().splitlines()], 1)
    holds = verdict.differences == 0
    progress.tell(
        f"{'CLEAN ' if holds else 'FAILED'} {course} on {kind}, seed {seed}, "
        f"{time.monotonic() - began_s:.0f} s"
    )
    for line in verdict.lines:
        progress.tell(f"  {line}")
    if verdict.missed and course == "storm":
        progress.tell(f"  no relay was struck at: {', '.join(verdict.missed)}")
    if holds or progress.kept == KEPT_MAX:
        shutil.rmtree(folder, ignore_errors=True)
    else:
        progress.kept += 1
        progress.tell(f"  logs and data: {folder}")
    return holds


async def _told(playing: Coroutine[Any, Any, Verdict], folder: Path, progress: Progress) -> Verdict:
    """Awaits the round, and notes its progress and disk usage every minute."""
    task = asyncio.create_task(playing)
    try:
        while not (await asyncio.wait([task], timeout=PROGRESS_S))[0]:
            _note(folder, progress)
    finally:
        task.cancel()
        await asyncio.wait([task])
    return task.result()


def _note(folder: Path, progress: Progress) -> None:
    told = folder / "told"
    lines = told.read_bytes().count(b"\n") if told.exists() else 0
    size = 0
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):  # files come and go
            size += path.stat().st_size
    progress.note(f"{lines} transactions done, {size >> 20} MiB in {folder}")


if __name__ == "__main__":
    sys.exit(main())

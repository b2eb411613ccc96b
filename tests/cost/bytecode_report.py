"""Prints the bytecode instructions per operation for each step of `bench.micro`.

Run `python -m tests.cost.bytecode_report` before and after a change, with the same Python. The
counts have no limits, because fewer instructions are not always faster: C code is not counted.
"""

import argparse
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.micro.__main__ import steps as micro_steps
from tests.cost.steps import Steps
from tests.stopped_clock import stopped_clock

JOBS = 1_000
PARTS = (
    "client",
    "edge",
    "codec",
    "machine",
    "timers",
    "derived",
    "disk",
    "wire",
    "leader",
    "worker",
)


def count_instructions(work: Callable[[], object]) -> Steps:
    taken = Steps()
    with taken.counting():
        work()
    return taken


def print_part(part: str, folder: Path) -> None:
    for _, step in micro_steps((part,), JOBS, folder):
        if step.waits:
            continue
        # The first run also counts what is loaded or computed only once.
        runs = (count_instructions(step.prepare()) for _ in range(2))
        taken = min(runs, key=lambda each: each.total)
        functions = ", ".join(name for name, _ in taken.dearest(1))
        print(f"{taken.total / step.count:9.1f}  {part}: {step.name} (most in {functions})")


def main(argv: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    for part in parser.parse_args(argv).parts:
        with TemporaryDirectory() as folder, stopped_clock():
            print_part(part, Path(folder))


if __name__ == "__main__":
    main()

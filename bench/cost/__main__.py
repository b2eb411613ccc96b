"""Prints the instructions, system calls and Python calls of one job in each role.

A scenario is named after the jobs in each log entry. With `options`, a job has a unique key, a
limit key, metadata and a log line. With `key`, requests carry an API key. The figures of `idle` are
for one second, and include the periodic work that the other scenarios leave out.
"""

from __future__ import annotations

import argparse
import shutil
import sys
from collections import defaultdict
from collections.abc import Sequence

from bench.cost import recorded
from bench.cost.conductor import ROLES, SCENARIOS, measure, total

# For each meter, its columns: the heading, the kind of cost and its unit.
COLUMNS = {
    "calls": [("Python calls", "calls", 1)],
    "instructions": [
        ("1,000 instructions", "instructions", 1_000),
        ("system calls", "syscalls", 1),
    ],
    "cpu": [("real CPU time, µs", "nanoseconds", 1_000)],
}


def print_table(meters: Sequence[str], scenarios: Sequence[str], roles: Sequence[str]) -> None:
    headings = ["scenario", "role"]
    rows: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    for meter in meters:
        headings += [heading for heading, _, _ in COLUMNS[meter]]
        if meter == "cpu":
            headings.append("real jobs per entry")
        for scenario, costs, entry_jobs in measure(meter, scenarios, roles):
            for role, cost in costs.items():
                row = rows[scenario, role]
                row += [total(cost, kind) / unit for _, kind, unit in COLUMNS[meter]]
                if meter == "cpu":
                    row.append(entry_jobs)
    print("|", " | ".join(headings), "|")
    print("|---" * len(headings) + "|")
    for names, figures in rows.items():
        print("|", " | ".join([*names, *(f"{figure:z,.1f}" for figure in figures)]), "|")


def print_profiles(scenarios: Sequence[str], roles: Sequence[str], lines: int) -> None:
    for scenario, costs, _ in measure("bytecodes", scenarios, roles):
        for role, cost in costs.items():
            bytecodes, calls = total(cost, "bytecodes"), total(cost, "calls")
            print(
                f"\n{role}, scenario {scenario}: {bytecodes:z,.0f} bytecodes, {calls:z,.1f} calls"
            )
            print(" share  bytecodes   calls  function")
            names = [name for name in cost if name.startswith("bytecodes") and cost[name] > 0.5]
            for name in sorted(names, key=cost.__getitem__, reverse=True)[:lines]:
                function = name.partition(" ")[2]
                share, own_calls = cost[name] / bytecodes, cost[f"calls {function}"]
                print(f"{share:6.1%} {cost[name]:10.1f} {own_calls:7.2f}  {function}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.cost", description=__doc__)
    parser.add_argument("--scenario", nargs="+", choices=SCENARIOS, default=[*SCENARIOS])
    parser.add_argument("--role", nargs="+", choices=ROLES, default=ROLES)
    parser.add_argument(
        "--meter",
        nargs="+",
        choices=COLUMNS,
        default=["instructions", "calls"],
        help="`calls` is the quickest, `instructions` needs valgrind, and `cpu` lets the processes "
        "run freely, with their threads and the real clock (default: instructions calls)",
    )
    parser.add_argument(
        "--profile",
        type=int,
        metavar="LINES",
        help="list the Python functions that execute the most bytecode instructions",
    )
    parser.add_argument(
        "--record", action="store_true", help="record the Python calls that CI compares with"
    )
    options = parser.parse_args()
    if options.record:
        recorded.record()
    elif options.profile:
        print_profiles(options.scenario, options.role, options.profile)
    elif "instructions" in options.meter and shutil.which("valgrind") is None:
        sys.exit("valgrind is not installed: install it, or pass `--meter calls`")
    else:
        print_table(options.meter, options.scenario, options.role)


if __name__ == "__main__":
    main()

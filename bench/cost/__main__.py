"""Prints the instructions, system calls and Python calls of one job in each role.

A scenario is named after the jobs in each log entry. With `options`, a job has a unique key, a
limit key, metadata and a log line. With `key`, requests carry an API key. With `quotas`, that key
belongs to a tenant with the quotas and queue limits of `bench.peers`. The figures of `idle` are for
one second, and include the periodic work that the other scenarios leave out.

With `curl`, `fetch` or `httpx`, the callers send that program's `POST /v1/jobs` instead of using
the SDK. With `batch`, they send batches of one job. With `followers`, they spread over both
followers. These scenarios have API keys, and run only when `--scenario` names them.
"""

import argparse
import shutil
import sys
from collections import defaultdict
from collections.abc import Sequence
from itertools import product

from bench.cost import recorded
from bench.cost.conductor import ROLES, SCENARIOS, SDK_SCENARIOS, measure, total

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


def print_profile(cost: dict[str, float], kind: str, lines: int) -> None:
    """List the largest items of one kind of cost. Python functions also show their calls."""
    whole = total(cost, kind)
    print(f"{whole:z,.1f} {kind}")
    names = [name for name in cost if name.startswith(kind) and cost[name] > whole / 10_000]
    for name in sorted(names, key=cost.__getitem__, reverse=True)[:lines]:
        item = name.partition(" ")[2]
        calls = f"{cost[f'calls {item}']:7.2f} calls" if kind == "bytecodes" else ""
        print(f"{cost[name] / whole:6.1%} {cost[name]:10.1f}{calls}  {item}")


def print_profiles(meter: str, scenarios: Sequence[str], roles: Sequence[str], lines: int) -> None:
    kinds = ["bytecodes"] if meter == "calls" else [kind for _, kind, _ in COLUMNS[meter]]
    for scenario, costs, _ in measure(kinds[0], scenarios, roles):
        for (role, cost), kind in product(costs.items(), kinds):
            print(f"\n{role}, scenario {scenario}:", end=" ")
            print_profile(cost, kind, lines)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.cost", description=__doc__)
    parser.add_argument("--scenario", nargs="+", choices=SCENARIOS, default=SDK_SCENARIOS)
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
        help="list the largest items instead of the table: C functions and system calls for the "
        "meter `instructions`, and Python functions with their bytecodes for `calls`",
    )
    parser.add_argument(
        "--record", action="store_true", help="record the Python calls that CI compares with"
    )
    options = parser.parse_args()
    if options.record:
        recorded.record()
    elif "instructions" in options.meter and shutil.which("valgrind") is None:
        sys.exit("valgrind is not installed: install it, or pass `--meter calls`")
    elif options.profile and "cpu" in options.meter:
        sys.exit("the meter `cpu` has no profile: pass `--meter calls` or `--meter instructions`")
    elif options.profile:
        for meter in options.meter:
            print_profiles(meter, options.scenario, options.role, options.profile)
    else:
        print_table(options.meter, options.scenario, options.role)


if __name__ == "__main__":
    main()

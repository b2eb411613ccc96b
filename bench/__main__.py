"""Runs benchmark rows, and appends the results to bench/runs.md with the commit and machine.

That file is not part of the repository. The current figures are in docs/judge/performance.md.
"""

import argparse
import asyncio
import contextlib
import importlib
import shutil
import subprocess
import sys
import tempfile
import traceback
from datetime import UTC, datetime
from pathlib import Path

from bench import machine, report
from bench.harness import FULL, QUICK, Result, Scale
from chaos.live.api_keys import requiring_keys

ROWS = {
    "P1": "p1_submit",
    "P2": "p2_end_to_end",
    "P3": "p3_single",
    "P3S": "p3s_sdk",
    "P4": "p4_latency",
    "P5": "p5_due",
    "P6": "p6_failover",
    "P7": "p7_memory",
    "P8": "p8_many_pending",
    "P9": "p9_restart",
    "P10": "p10_idle",
    "P11": "p11_workers",
    "P12": "p12_history",
    "P13": "p13_pages",
    "P14": "p14_chain",
    "P15": "p15_items",
    "P16": "p16_steps",
    "F1": "f1_kill",
    "F2": "f2_silence",
    "F3": "f3_calm",
    "F4": "f4_transfer",
    "F5": "f5_sigterm",
    "S1": "s1_schedules",
    "L": "l_loaded",
    "V": "v_variants",
    "Q": "q_policy",
    "Q3": "q3_tokens",
    "Q4": "q4_why",
    "Q5": "q5_keys",
    "K": "k_api_key",
}
# The manual calls each row by the name of its module, such as `many-pending`.
NAMES = {row: module.partition("_")[2].replace("_", "-") for row, module in ROWS.items()}
RUNS = Path(__file__).with_name("runs.md")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    choices = ", ".join(f"{name} ({row})" for row, name in NAMES.items())
    parser.add_argument("--rows", default=",".join(ROWS), help=f"comma-separated: {choices}")
    parser.add_argument("--scale", choices=("quick", "full"), default="quick")
    parser.add_argument("--access", action="store_true", help="rows P1 and P2 with an admin key")
    parser.add_argument("--no-record", action="store_true", help="do not append to bench/runs.md")
    parser.add_argument("--fill", action="store_true", help="update docs/judge/performance.md")
    arguments = parser.parse_args()
    by_name = {name.upper(): row for row, name in NAMES.items()}
    wanted = [by_name.get(word, word) for word in arguments.rows.upper().split(",")]
    unknown = [row for row in wanted if row not in ROWS]
    if unknown:
        parser.error(f"unknown rows: {', '.join(unknown)}")
    if arguments.fill and arguments.scale != "full":
        parser.error("--fill needs --scale full: the documented figures come from full runs")
    if arguments.access and not {"P1", "P2"}.issuperset(wanted):
        parser.error("--access needs --rows P1,P2: the other rows do not support it")
    if arguments.access and arguments.fill:
        parser.error("--fill excludes --access: the documented figures are measured without keys")
    scale = FULL if arguments.scale == "full" else QUICK
    conditions, before = machine.description(), machine.weather()
    with requiring_keys() if arguments.access else contextlib.nullcontext():
        results = [result for row in wanted for result in _measure(row, scale)]
    if arguments.access:
        conditions += "\nall requests and the worker show a key"
    conditions += "\n" + machine.between(before, machine.weather())
    print(f"\n{conditions}")
    if not arguments.no_record:
        _record(results, scale, conditions)
    print(f"\n{report.verdicts(results)}")
    if arguments.fill:
        _fill(results)
    return 0 if all(result.holds for result in results) else 1


def _measure(row: str, scale: Scale) -> list[Result]:
    folder = Path(tempfile.mkdtemp(prefix="quorate-bench-"))
    print(f"{row} ...", file=sys.stderr, flush=True)
    try:
        module = importlib.import_module(f"bench.rows.{ROWS[row]}")
        results: list[Result] = asyncio.run(module.measure(scale, folder))
    except Exception as error:  # Continue with the other rows.
        traceback.print_exc()
        results = [Result(row, f"not measured: {error!r}", {}, "", holds=False)]
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    for result in results:
        print(result.line(), flush=True)
    return results


def _record(results: list[Result], scale: Scale, conditions: str) -> None:
    with RUNS.open("a", encoding="utf-8") as file:
        now = datetime.now(UTC).strftime("%Y-%m-%d %H:%M")
        file.write(f"\n## {now} UTC, commit {commit()}, scale {scale.name}\n\n{conditions}\n\n")
        file.write("| row | what | measured | target | outcome |\n|---|---|---|---|---|\n")
        file.writelines(result.line() + "\n" for result in results)


def _fill(results: list[Result]) -> None:
    page, figures = report.PAGE.read_text(encoding="utf-8"), report.page_figures(results)
    for row, figure in figures.items():
        page = report.filled(page, NAMES[row], figure)
    report.PAGE.write_text(page, encoding="utf-8")
    updated = ", ".join(NAMES[row] for row in figures)
    print(f"\nUpdated in {report.PAGE.name}: {updated or 'nothing'}")


def commit() -> str:
    try:
        command = ["git", "describe", "--always", "--dirty"]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except OSError, subprocess.CalledProcessError:
        return "unknown"


if __name__ == "__main__":
    sys.exit(main())

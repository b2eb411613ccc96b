"""`quorate problems`: what needs attention, and how to fix it."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import TYPE_CHECKING

from ...errors import Unavailable
from ..cell_scopes import covered_cells, run_in_cells
from ..options import command, with_client
from ..output import print_json, printable, wants_json

if TYPE_CHECKING:
    from ...clients.client import Client
    from ...wire.problems import ProblemView

# A correct pipeline can cause these kinds. If jobs wait as a result, another problem says so.
STRICT_KINDS = ("definitions_differ", "workers_lack_release", "release_not_promoted")


def add(parser: argparse.ArgumentParser) -> None:
    """Adds the options of the command to its parser."""
    command(parser, run)
    parser.add_argument("--check", action="store_true", help="exit with 1 if there is a problem")
    parser.add_argument(
        "--strict",
        dest="is_strict",
        action="store_true",
        help="like --check, but also exit with 1 for a warning that workers differ from the deploy",
    )


def run(args: argparse.Namespace) -> int:
    """Runs `quorate problems` in every cell."""
    return run_in_cells(covered_cells(args, may_be_stale=True), _run_in_cell, args)


def _run_in_cell(args: argparse.Namespace) -> int:
    problems = with_client(args, _fetch)
    for each in problems:
        if wants_json(args):
            print_json(each)
        else:
            since = f" (since {each.since:%Y-%m-%d %H:%M:%S} UTC)" if each.since else ""
            runbook = f" Runbook: {each.runbook}" if each.runbook else ""
            print(printable(f"{each.severity}: {each.text}{since}\n  {each.fix}{runbook}"))
    if not problems and not wants_json(args):
        print("Nothing needs attention.")
    if args.is_strict:
        return int(bool(problems))
    return int(args.check and any(each.kind not in STRICT_KINDS for each in problems))


async def _fetch(client: Client) -> Sequence[ProblemView]:
    try:
        return await client.problems.list()
    except Unavailable:  # A node without a leader still reports what it knows.
        return await client.problems.list(consistency="stale")

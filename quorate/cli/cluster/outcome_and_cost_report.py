"""`quorate report`: shows the success rates, durations, worker time and cost of the jobs of the
last day, week or month."""

import argparse
from typing import get_args

lazy import msgspec

from ...wire.outcome_and_cost_report import By, Order, Span
from ..options import command, option, with_client
from ..output import complain, money, print_csv, print_lines, print_rows, wants_json

COLUMNS = (
    "name",
    "completed",
    "failed",
    "success_rate",
    "worker_seconds",
    "median_seconds",
    "p95_seconds",
    "wait_seconds",
)

MONEY = {
    "cost": "cost_micros",
    "waste": "waste_micros",
    "million_jobs": "million_jobs_micros",
    "saved_off_peak": "saved_off_peak_micros",
    "saved_preemptible": "saved_preemptible_micros",
}


def add(parser: argparse.ArgumentParser) -> None:
    """Adds the options of the command to its parser."""
    command(parser, run)
    for flag, kind, default, text in (
        ("--by", By, "task", "what to group the rows by (default: task)"),
        ("--span", Span, "day", "the period: the last 24 hours, 7 days or 30 days"),
        ("--order", Order, None, "the sort order (default: jobs; with --cost: cost)"),
    ):
        choices = get_args(kind)
        option(parser, flag, scope="report", choices=choices, default=default, help=text)
    option(
        parser,
        "--cost",
        scope="report",
        action="store_true",
        help=(
            "show the cost of jobs, based on their workers' --price, and how much of it was "
            "spent on failed or lost attempts"
        ),
    )
    option(
        parser,
        "--limit",
        scope="report",
        type=int,
        default=100,
        help="the maximum number of rows (default: 100)",
    )
    option(
        parser, "--csv", scope="report", action="store_true", help="print CSV, for a spreadsheet"
    )


def run(args: argparse.Namespace) -> int:
    """Runs `quorate report`."""

    params = {"span": args.span, "order": args.order or ("cost" if args.cost else "jobs")}
    if args.csv:
        text = with_client(args, lambda client: client.reports.csv(args.by, **params))
        print_csv(text)
        return 0
    params["limit"] = args.limit
    report = with_client(args, lambda client: client.reports.whole(args.by, **params))
    rows = msgspec.to_builtins(report.items)
    if not args.cost or wants_json(args):
        print_rows(args, rows, COLUMNS)
        if not wants_json(args):
            _print_notes(report.notes)
        return 0
    priced = [row for row in rows if row["priced"]]
    if not priced:
        complain("no job that ended has a cost: start workers with --price 0.12/h")
        return 0
    cost_rows = (
        {**row, **{column: money(row[name]) for column, name in MONEY.items()}} for row in priced
    )
    print_rows(args, cost_rows, ("name", "priced", *MONEY))
    _print_notes(report.notes)
    return 0


def _print_notes(notes: list[str]) -> None:
    for note in notes:
        print_lines(f"Note: {note}.")

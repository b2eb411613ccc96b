"""`quorate schedules next | preview | diff | backfill`: preview future runs, and run past ones."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from ...clients.connection.url_paths import path_of
from ..options import Commands, UsageError, moment, option
from ..output import print_json, print_table, wants_json
from ..request_commands import Shown, ask, done, rows
from . import flags
from .define import changes_of, require_one_trigger

if TYPE_CHECKING:
    from ...clients.client import Client

SHOWN_MAX = 20
BACKFILL_COLUMNS = (
    "backfill_id", "status", "launched", "waiting", "skipped", "total", "overlap", "note",
)  # fmt: skip


def add(verbs: Commands) -> None:
    """Adds the subcommands to the parser."""
    following = ask(
        verbs, "next", run_next, "list the next runs, with the reason for any irregular one"
    )
    following.add_argument("id")
    preview = ask(
        verbs,
        "preview",
        run_preview,
        "list the runs of a definition, without creating the schedule",
    )
    option(
        preview,
        "--id",
        scope="schedule",
        help="the schedule id, which seeds --jitter and H in cron",
    )
    flags.add_timing(preview)
    for parser in (following, preview):
        option(
            parser,
            "--omitted",
            scope="preview",
            action="store_true",
            help="also list the runs that are skipped",
        )
    diff = ask(verbs, "diff", run_diff, "show how `change` would affect the next runs")
    diff.add_argument("id")
    flags.add_timing(diff)
    option(
        diff, "--unset", scope="schedule", action="append", help="a field to reset to its default"
    )
    for parser in (following, preview, diff):
        option(
            parser,
            "--count",
            scope="preview",
            type=int,
            default=10,
            help="the number of runs to show (10)",
        )
        option(
            parser, "--after", scope="preview", type=moment, help="RFC 3339 time to start at (now)"
        )
    _add_backfill(verbs)


def _add_backfill(verbs: Commands) -> None:
    backfill = ask(verbs, "backfill", run_backfill, "run the occurrences of a time range")
    backfill.add_argument("id")
    backfill.add_argument("start", metavar="FROM", type=moment, help="RFC 3339, included")
    backfill.add_argument("end", metavar="TO", type=moment, help="RFC 3339, excluded")
    option(
        backfill, "--overlap", scope="backfill", choices=flags.OVERLAPS,
        help=("what to do if the previous run has not ended (buffer_all: run one after the "
        "other)"),
    )  # fmt: skip
    option(
        backfill,
        "--per-minute",
        scope="backfill",
        type=int,
        help="the maximum number of starts per minute",
    )
    option(backfill, "--note", scope="backfill", help="the reason for the backfill")
    option(backfill, "--dry-run", scope="backfill", action="store_true", help="only list the runs")
    listing = ask(verbs, "backfills", run_backfills, "show the progress of a schedule's backfills")
    listing.add_argument("id")
    stop = ask(verbs, "stop-backfill", run_stop_backfill, "stop starting the runs of a backfill")
    stop.add_argument("id")
    stop.add_argument("number", type=int)


def _path(args: Namespace, verb: str) -> str:
    return path_of("schedules", args.id, verb)


async def run_next(client: Client, args: Namespace) -> Shown:
    """Runs `quorate schedules next`."""
    omitted = "true" if args.omitted else None
    params = {"count": args.count, "after": args.after, "omitted": omitted}
    answer = await client.transport.json("GET", _path(args, "next"), params=params)
    return partial(_print_forecast, answer)


async def run_preview(client: Client, args: Namespace) -> Shown:
    """Runs `quorate schedules preview`."""
    body = flags.fields(args)
    require_one_trigger(body)
    more = {"id": args.id, "count": args.count, "after": args.after, "omitted": args.omitted}
    body |= {name: value for name, value in more.items() if value}
    answer = await client.transport.json("POST", "/v1/schedules/preview", body)
    return partial(_print_forecast, answer)


def _print_forecast(answer: dict[str, Any], args: Namespace) -> None:
    if wants_json(args):
        print_json(answer)
        return
    print(answer["explanation"])
    _print_occurrences(answer["next"])
    if not answer["next"]:
        print("there are no further runs")
    if not answer.get("complete", True) and len(answer["next"]) < args.count:
        print("the search was cut short: ask again with --after")


def _print_occurrences(found: Sequence[Mapping[str, Any]]) -> None:
    rows = [
        [each["utc"], each["local"], "" if each["runs"] else "no", each.get("note") or ""]
        for each in found
    ]
    if rows:
        print_table(("utc", "local", "runs", "note"), rows)


async def run_diff(client: Client, args: Namespace) -> Shown:
    """Runs `quorate schedules diff`."""
    body, params = changes_of(args), {"count": args.count, "after": args.after}
    answer = await client.transport.json("POST", _path(args, "diff"), body, params=params)
    return partial(_print_diff, answer)


def _print_diff(answer: dict[str, Any], args: Namespace) -> None:
    if wants_json(args):
        print_json(answer)
        return
    print(f"now:   {answer['explanation_before']}")
    print(f"then:  {answer['explanation_after']}")
    marked = [("+", each) for each in answer["added"]] + [("-", each) for each in answer["removed"]]
    for mark, each in sorted(marked, key=lambda pair: pair[1]["nominal_at"]):
        note = f"  {each['note']}" if each.get("note") else ""
        print(f"{mark} {each['utc']}  {each['local']}{note}")
    if not marked:
        print("the next runs stay the same")


async def run_backfill(client: Client, args: Namespace) -> Shown:
    """Runs `quorate schedules backfill`."""
    body = {
        "from": args.start, "to": args.end, "overlap": args.overlap,
        "per_minute": args.per_minute, "note": args.note, "dry_run": args.dry_run or None,
    }  # fmt: skip
    given = {name: value for name, value in body.items() if value is not None}
    path = _path(args, "backfill")
    answer = await client.transport.json("POST", path, given, replayable=args.dry_run)
    if not args.dry_run:
        summary = f"backfill {answer['backfill_id']} of schedule {args.id}: {answer['count']} runs"
        return done(summary, answer)
    return partial(_print_range, answer)


def _print_range(answer: dict[str, Any], args: Namespace) -> None:
    if wants_json(args):
        print_json(answer)
        return
    if not answer["count"]:
        print("the schedule has no occurrence in this range")
        return
    print(f"{answer['count']} runs from {answer['first']} to {answer['last']}")
    for occurrence in answer["occurrences"][:SHOWN_MAX]:
        print(occurrence)
    if answer["count"] > SHOWN_MAX:
        print(f"and {answer['count'] - SHOWN_MAX} more")


async def run_backfills(client: Client, args: Namespace) -> Shown:
    """Runs `quorate schedules backfills`."""
    return rows(
        (await client.transport.json("GET", _path(args, "backfills")))["items"], BACKFILL_COLUMNS
    )


async def run_stop_backfill(client: Client, args: Namespace) -> Shown:
    """Runs `quorate schedules stop-backfill`."""
    if args.number < 1:
        raise UsageError("the backfill number must be at least 1")
    await client.schedules.stop_backfill(args.id, args.number)
    return done(f"stopped backfill {args.number}", {"backfill_id": args.number})

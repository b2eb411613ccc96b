"""`quorate schedules next | preview | diff`: preview future runs."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from ...clients.connection.url_paths import path_of
from ..command_helpers import Shown, ask
from ..options import Commands, moment, option
from ..output import print_json, print_table, wants_json
from . import flags
from .create_apply_change import changes_of, require_one_trigger

if TYPE_CHECKING:
    from ...clients.client import Client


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
        help="the id that the schedule would have; its random offsets (--jitter, and H in cron) "
        "depend on the id",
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
            help="the number of runs to show (default: 10)",
        )
        option(
            parser,
            "--after",
            scope="preview",
            type=moment,
            help="list the runs after this RFC 3339 time (default: now)",
        )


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
        print(
            "the search stopped at its limit before it found enough runs: continue it with --after"
        )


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

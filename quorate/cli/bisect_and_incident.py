"""`quorate bisect` and `quorate incident`: investigate past problems by replaying the log."""

import argparse
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

from ..clients.texts.bisect_report import (
    bisect_lines,
    clock_of,
    replay_lines,
)
from ..system.self_cleaning_temp_folders import LockedTempFolder
from ..wire.parsing.timestamp_or_time_of_day import MomentError, parse_past_timestamp
from .options import Subparsers, UsageError, add_subcommand, command, option, with_client
from .output import print_json, print_lines, wants_json
from .progress import doing
from .server_code_subprocess import run_and_capture, run_and_print
lazy from ..clients.client import Client
lazy from ..errors import QuorateError

REPLAY_MODULE = "cluster.insight.replay"
HOURS = (1, 24)
SUPPORTED_FLAGS = ("--nodes", "--key-file", "--json")
TIMES = "14:02 (UTC, within the last 24 hours) or RFC 3339"


def add_bisect(parser: argparse.ArgumentParser) -> None:
    """Adds the options of the command to its parser."""
    command(parser, run_bisect, SUPPORTED_FLAGS)
    _add_query_options(parser, "bisect")


def add_incident(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    text = "record some minutes of the log in a file that `incident run` replays as a test"
    export = add_subcommand(verbs, "export", run_export, text, SUPPORTED_FLAGS)
    export.add_argument(
        "file",
        nargs="?",
        help="the file for the recording of the cluster's log, e.g. mail.incident (default: "
        "named after the current time)",
    )
    _add_query_options(export, "incident")
    text = "do not mask payloads, keys, messages and user names"
    option(export, "--open", scope="incident", action="store_true", help=text)
    text = (
        "replay a recording with the installed release; exit code 1 if its problem occurs. "
        "Fixing the cluster does not change the result"
    )
    run_parser = add_subcommand(verbs, "run", run_incident, text, ("--json",))
    run_parser.add_argument("file")


def _add_query_options(parser: argparse.ArgumentParser, scope: str) -> None:
    """Adds the options that select the problem, the time range and the source of the log."""
    option(
        parser,
        "--until",
        scope=scope,
        help=(
            "the condition that describes the problem, e.g. 'oldest(mail) > 5m', "
            "'waiting(mail) > 1000', 'failed(send) > 50', 'workers(mail) < 3', "
            "'concurrency(mail) < 50', 'paused(mail)', 'schedule(nightly) is deleted'"
        )
        + ("" if scope == "bisect" else "; if omitted, the worst problem is chosen"),
    )
    option(
        parser, "--from", scope=scope, dest="since", help=f"the start of the time range: {TIMES}"
    )
    option(parser, "--to", scope=scope, help="the end of the time range")
    text = (
        "read the log from a node's data folder (the node may be running), or from a "
        "folder or URL of backups, which reach back further; if omitted, the log is "
        "fetched from a node"
    )
    option(parser, "--data", scope=scope, help=text)


def run_bisect(args: argparse.Namespace) -> int:
    """Runs `quorate bisect`."""
    if not args.until:
        raise UsageError("describe the problem with --until, e.g. --until 'oldest(mail) > 5m'")
    return _replay(args, show_bisect, "bisect")


def run_export(args: argparse.Namespace) -> int:
    """Runs `quorate incident export`."""
    open_arguments = ["--open"] if args.open else []
    file = args.file or f"{datetime.now(UTC):%Y%m%d-%H%M%S}.incident"
    if Path(file).is_file():
        raise UsageError(f"the file {file} exists: give another name, or remove it")
    return _replay(args, _show_export, "export", "--into", file, *open_arguments)


def run_incident(args: argparse.Namespace) -> int:
    """Runs `quorate incident run`."""
    return run_and_print(args, REPLAY_MODULE, show_replay, "run", args.file)


def show_replay(result: dict[str, Any]) -> None:
    """Prints the result of replaying an incident file."""
    print_lines(*replay_lines(result))


def show_bisect(result: dict[str, Any]) -> None:
    """Prints the result of `quorate bisect` as text."""
    print_lines(*bisect_lines(result))


def _show_export(result: dict[str, Any]) -> None:
    masked = "masked" if result["masked"] else "with all payloads, not masked"
    since, to = clock_of(result["since"]), clock_of(result["to"])
    print_lines(f"{result['to_file']}: {since} to {to}, {result['entries']} log entries, {masked}")
    if not result["shows_it"]:
        print_lines(
            f"{result['until']} is never true in this recording: try another --from and --to"
        )
    else:
        print_lines(
            "`quorate incident run` fails on this recording, because the condition "
            f"{result['until']} becomes true in it. Fixing the cluster does not change that; only "
            "a fix in Quorate can."
        )


def _replay(args: argparse.Namespace, show: Callable[[Any], None], *words: str) -> int:
    """Runs the log replay in a subprocess. Without --data, the log is first fetched from a node."""
    flags = ("--until", args.until), ("--from", args.since), ("--to", args.to)
    arguments = [*words, *(f"{flag}={value}" for flag, value in flags if value), "--"]
    if args.data:
        return run_and_print(args, REPLAY_MODULE, show, *arguments, args.data)
    code, result = run_and_capture(
        REPLAY_MODULE, *arguments
    )  # Validate the query before the download.
    if code:
        return code
    for since in _start_times(args):
        with LockedTempFolder("quorate-past-") as folder:
            file = str(folder / "log.tar")
            with doing("fetching the log"):
                quiet_arguments = with_client(args, partial(_save_log, file, since))
            code, result = run_and_capture(
                REPLAY_MODULE, *arguments[:-1], *quiet_arguments, "--", file
            )
        if (
            result is None
            or _is_found(result)
            or datetime.fromisoformat(result["log_from"]) > since
        ):
            break
    if result is not None:
        (print_json if wants_json(args) else show)(result)
    return code


async def _save_log(file: str, since: datetime, client: Client) -> list[str]:
    """Downloads the log to `file`, and returns the replay's --quiet arguments. They give the period
    from the last log entry until now, and are empty if that period is unknown."""

    quiet_arguments: list[str] = []
    with suppress(QuorateError):  # The log is available even without a leader.
        clock = await client.clock.get()
        if clock.replicated is not None and clock.now is not None:
            clock_times = clock.replicated, clock.now
            quiet_arguments = [
                "--quiet",
                *(str(round(each.timestamp() * 1000)) for each in clock_times),
            ]
    await client.backups.save_log(file, since=since)
    return quiet_arguments


def _start_times(args: argparse.Namespace) -> list[datetime]:
    """Returns the times from which to search the log, latest first. Most problems are recent, and a
    node's whole log may be gigabytes."""
    try:
        if args.since:
            return [parse_past_timestamp(args.since)]
        to = parse_past_timestamp(args.to) if args.to else datetime.now(UTC)
    except MomentError as error:
        raise UsageError(str(error)) from None
    return [*(to - timedelta(hours=hours) for hours in HOURS), datetime.fromtimestamp(0, UTC)]


def _is_found(result: dict[str, Any]) -> bool:
    return bool(result["found"] if "found" in result else result["shows_it"])

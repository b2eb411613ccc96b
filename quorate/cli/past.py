"""`quorate bisect` and `quorate incident`: what did happen, from the kept log."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..wire.own_folders import OwnFolder
from ..wire.parsing.moments_of_day import MomentError, past_moment
from .offline import answer, offline
from .options import Commands, UsageError, command, leaf, option, with_client
from .output import print_json, wants_json
from .progress import doing

if TYPE_CHECKING:
    from ..clients.client import Client

PAST = "cluster.insight.replay"
HOURS = (1, 24)
HEEDED = ("--nodes", "--key-file", "--json")
TIMES = "14:02 (UTC, of the last 24 hours) or RFC 3339"


def add_bisect(parser: argparse.ArgumentParser) -> None:
    """Declares the command."""
    command(parser, run_bisect, HEEDED)
    _asking(parser, "bisect")


def add_incident(verbs: Commands) -> None:
    """Declares the commands."""
    text = "record some minutes of the log in a file that `incident run` replays as a test"
    export = leaf(verbs, "export", run_export, text, HEEDED)
    export.add_argument(
        "file", nargs="?", help="the new file, e.g. mail.incident (named by the time)"
    )
    _asking(export, "incident")
    text = (
        "leave payloads, keys, messages and people as they are; else other characters stand there"
    )
    option(export, "--open", scope="incident", action="store_true", help=text)
    text = (
        "replay a recording with the installed release; exit code 1 if its problem occurs. "
        "Fixing the cluster does not change the result"
    )
    again = leaf(verbs, "run", run_incident, text, ("--json",))
    again.add_argument("file")


def _asking(parser: argparse.ArgumentParser, scope: str) -> None:
    """The options that say which trouble of which past is meant."""
    option(
        parser,
        "--until",
        scope=scope,
        help="the trouble, e.g. 'oldest(mail) > 5m', 'waiting(mail) > 1000', 'failed(send) > 50', "
        "'workers(mail) < 3', 'concurrency(mail) < 50', 'paused(mail)', "
        "'schedule(nightly) is deleted'" + ("" if scope == "bisect" else "; else the worst"),
    )
    option(parser, "--from", scope=scope, dest="since", help=f"look from here on: {TIMES}")
    option(parser, "--to", scope=scope, help="look up to here")
    text = (
        "where the log is: data folder of a node, which may run, or folder or address of backups, "
        "which reach back further; else a node is asked"
    )
    option(parser, "--data", scope=scope, help=text)


def run_bisect(args: argparse.Namespace) -> int:
    """quorate bisect"""
    if not args.until:
        raise UsageError("say what the trouble is, e.g. --until 'oldest(mail) > 5m'")
    return _look(args, show_bisect, "bisect")


def run_export(args: argparse.Namespace) -> int:
    """quorate incident export"""
    more = ["--open"] if args.open else []
    file = args.file or f"{datetime.now(UTC):%Y%m%d-%H%M%S}.incident"
    if Path(file).is_file():
        raise UsageError(f"{file} exists: give another name, or remove it")
    return _look(args, _show_export, "export", "--into", file, *more)


def run_incident(args: argparse.Namespace) -> int:
    """quorate incident run"""
    return offline(args, PAST, show_replay, "run", args.file)


def show_replay(told: dict[str, Any]) -> None:
    """Prints the result of replaying an incident file."""
    show_bisect(told)
    if told["found"]:
        print("\nThis is a replay of a recording. It does not show the cluster's current state.")


def _show_export(told: dict[str, Any]) -> None:
    masked = "masked" if told["masked"] else "with all payloads, not masked"
    since, to = clock_of(told["since"]), clock_of(told["to"])
    print(f"{told['to_file']}: {since} to {to}, {told['entries']} log entries, {masked}")
    if not told["shows_it"]:
        print(f"{told['until']} is never so in it: give another --from and --to")
    else:
        print(
            f"`quorate incident run` fails on this recording because {told['until']} in it. "
            "Fixing the cluster does not change that; only a fix in Quorate can."
        )


def _look(args: argparse.Namespace, show: Callable[[Any], None], *words: str) -> int:
    """Asks the past in a process of its own. Without --data nodes send what they have of it."""
    said = ("--until", args.until), ("--from", args.since), ("--to", args.to)
    arguments = [*words, *(f"{flag}={value}" for flag, value in said if value), "--"]
    if args.data:
        return offline(args, PAST, show, *arguments, args.data)
    code, told = answer(PAST, *arguments)  # whether the question is right, before all is fetched
    if code:
        return code
    for since in _reaches(args):
        with OwnFolder("quorate-past-") as folder:
            file = str(folder / "log.tar")
            with doing("fetching the log"):
                quiet = with_client(args, partial(_save_log, file, since))
            code, told = answer(PAST, *arguments[:-1], *quiet, "--", file)
        if told is None or _is_there(told) or datetime.fromisoformat(told["log_from"]) > since:
            break
    if told is not None:
        (print_json if wants_json(args) else show)(told)
    return code


async def _save_log(file: str, since: datetime, client: Client) -> list[str]:
    """Returns the options that say for how long nothing had entered it before, if that is known."""
    from ..errors import QuorateError

    quiet: list[str] = []
    with suppress(QuorateError):  # A log can be had without a leader, too.
        clock = await client.clock.get()
        if clock.replicated is not None and clock.now is not None:
            moments = clock.replicated, clock.now
            quiet = ["--quiet", *(str(round(each.timestamp() * 1000)) for each in moments)]
    await client.backups.save_log(file, since=since)
    return quiet


def _reaches(args: argparse.Namespace) -> list[datetime]:
    """How far back to look, one after the other. Most troubles are young, and what a node has of
    its past may be gigabytes."""
    try:
        if args.since:
            return [past_moment(args.since)]
        to = past_moment(args.to) if args.to else datetime.now(UTC)
    except MomentError as error:
        raise UsageError(str(error)) from None
    return [*(to - timedelta(hours=hours) for hours in HOURS), datetime.fromtimestamp(0, UTC)]


def _is_there(told: dict[str, Any]) -> bool:
    return bool(told["found"] if "found" in told else told["shows_it"])


def show_bisect(told: dict[str, Any]) -> None:
    """Prints what was found, for people."""
    if told.get("differs_from"):
        print(
            f"this release books log entry {told['differs_from']} otherwise than {told['release']} "
            "did, which made the file: what follows may not be what happened there"
        )
    trouble = told["until"]
    if not told["found"]:
        _show_nothing(told)
        return
    for act in told["did"]:
        print(line_of(act))
    first = clock_of(told["first_at"])
    again = f": the last of {told['times']} times since {first}" if told["times"] > 1 else ""
    print(f"{clock_of(told['at'])}  {trouble}, from log entry {told['index']} on{again}")
    _show_acts("Before that, newest first:", told["before"])
    if told["submitted"]:
        print("\nSubmitted in the 10 minutes before:")
    for each in told["submitted"]:
        print(f"{each['jobs']} jobs {each['task']}, by {_person(each['by'])}")


def _show_nothing(told: dict[str, Any]) -> None:
    already, asked = told["already_at"], told.get("looked_from")
    since = clock_of(asked or told["log_from"])
    how = f"already so at {clock_of(already)}" if already else f"never so since {since}"
    print(f"{told['until']}: {how}, where the {'search' if asked else 'log'} begins")
    if told["alike"]:
        print(f"Nothing has that name at the end of the log. There are {', '.join(told['alike'])}")
    elif already and asked:
        print("An earlier --from may tell more")
    elif already:
        print("Older backups may tell more: --data FOLDER")
    _show_acts("What is known, newest first:", told["before"])


def _show_acts(title: str, acts: list[dict[str, Any]]) -> None:
    if acts:
        print(f"\n{title}")
    for act in acts:
        print(line_of(act))


def line_of(act: dict[str, Any]) -> str:
    """When, who, what."""
    return f"{clock_of(act['at'])}  {_person(act['by'])}: {act['what']}"


def clock_of(at: str) -> str:
    """`14:02:11` of the last 24 hours, which `--from` takes as well; else with the date."""
    day, _, time = at.partition("T")
    is_recent = datetime.now(UTC) - datetime.fromisoformat(at) < timedelta(days=1)
    return time[:8] if is_recent else f"{day} {time[:8]}Z"


def _person(by: str | None) -> str:
    """Without the id of the key, which stands behind the name."""
    return by.rpartition(" (")[0] or by if by else "somebody without a key"

"""`quorate backup`: taking, checking and restoring backups."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from .answers import Shown, ask, done
from .offline import offline
from .options import Commands, leaf, option
from .output import print_table

if TYPE_CHECKING:
    from ..clients.client import Client

BACKUP = "cluster.backup"


def add(verbs: Commands) -> None:
    """Declares the commands."""
    taking(ask(verbs, "take", run_take, "take a backup of the running cluster"))
    check = leaf(verbs, "verify", run_verify, "read a backup as a restore would", ("--json",))
    check.add_argument("file", help="or a folder, for the newest in it; or an address of either")
    text = "folder or address of kept log, to see how far it leads; where the backup lies"
    option(check, "--log", scope="verify", help=text)
    shown = leaf(verbs, "list", run_list, "the backups in a folder or object store", ("--json",))
    shown.add_argument("place", help="a folder, or an address such as s3://bucket/quorate")
    text = "make the data folder of a new cluster's node"
    into = leaf(verbs, "restore", run_restore, text, ("--json",))
    into.add_argument("file", help="or a folder, for the newest in it; or an address of either")
    for flag, text in (
        ("--log", "folder or address of kept log: go on from the backup"),
        ("--to-index", "the last log entry to replay"),
        ("--to-time", "the last moment to replay, e.g. 2026-11-21T15:00:00Z"),
        ("--skip-ids", "numbers of jobs and workers that are not given again"),
        ("--fence-above", "issue only lock tokens above this one, whatever the clock says"),
    ):
        option(into, flag, scope="restore", help=text)
    into.epilog = (
        "After -- stand the flags that the node will be started with: --data, --listen, --peers "
        "and so on. Its environment and --config count as well."
    )


def taking(parser: argparse.ArgumentParser) -> None:
    """The arguments of a backup, for whatever command takes one."""
    parser.add_argument("to", help="a file, an https address that takes a PUT, or s3://bucket/key")
    option(parser, "--history", scope="backup", action="store_true", help="finished jobs, too")


async def run_take(client: Client, args: argparse.Namespace) -> Shown:
    """quorate backup take, quorate cluster backup"""
    from ..clients.uploads import is_address, without_credentials

    take = client.backups.put if is_address(args.to) else client.backups.save
    level = getattr(args, "consistency", None)
    manifest = await take(args.to, history=args.history, consistency=level)
    live = f", {manifest['jobs']} live jobs" if "jobs" in manifest else ""
    at = f" at log index {manifest['index']}{live}{_lacking(manifest)}"
    to = without_credentials(args.to)  # it may be signed, and this end up in somebody's log
    return done(f"{to}: backup{at}", {"to": to, **manifest})


def _lacking(manifest: dict[str, Any]) -> str:
    if stretches := manifest.get("history_lacks"):
        entries = ", ".join(f"{first} to {last}" for first, last in stretches)
        return f"; its history lacks finished jobs of log entries {entries}"
    if manifest.get("history_complete") is False:
        return "; its history is incomplete"
    return ""


def run_verify(args: argparse.Namespace) -> int:
    """quorate backup verify"""
    more = [] if args.log is None else ["--log", args.log]
    return offline(args, BACKUP, _show_verified, "verify", args.file, *more)


def run_list(args: argparse.Namespace) -> int:
    """quorate backup list"""
    return offline(args, BACKUP, _show_list, "list", args.place)


def run_restore(args: argparse.Namespace) -> int:
    """quorate backup restore"""
    own = [args.file]
    for name in ("log", "to_index", "to_time", "skip_ids", "fence_above"):
        value = getattr(args, name)
        if value is not None:
            own += ["--" + name.replace("_", "-"), value]
    return offline(args, BACKUP, _show_restored, "restore", *own, "--", *args.rest)


def _show_verified(told: dict[str, Any]) -> None:
    manifest, log = told["manifest"], told["log"]
    print(f"{told['at']}: a good backup of {told['created_at']}, {_counts(told)}")
    if manifest["has_history"]:
        print(f"finished jobs in it: {told['history_rows']}")
    if log is not None:
        print(f"the kept log in {log['at']} leads to {log['to_time']}, log index {log['to_index']}")


def _show_list(told: list[dict[str, Any]]) -> None:
    columns = ("created_at", "index", "bytes", "at")
    print_table(columns, [[str(backup[column]) for column in columns] for backup in told])


def _show_restored(told: dict[str, Any]) -> None:
    print(
        f"{told['data']}: node {told['node']} with the state of {told['state_at']}, {_counts(told)}"
    )
    if told["quiet"]:
        print(
            "It tells nobody of alerts, as the cluster of the backup may live. If this one takes "
            f"its place, start it and type: {told['speak']}"
        )


def _counts(told: dict[str, Any]) -> str:
    names = {"jobs": "live jobs", "dead_letters": "dead letters", "schedules": "schedules"}
    counts = ", ".join(f"{told[key]} {name}" for key, name in names.items())
    return f"log index {told['index']}: {counts}"

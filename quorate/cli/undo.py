"""`quorate undo`: takes back what a command has done to many things."""

from __future__ import annotations

import argparse
from argparse import Namespace
from functools import partial
from typing import TYPE_CHECKING

from .answers import plain
from .options import UsageError, command, with_client
from .output import complain, print_done, print_rows, wants_json
from .progress import progress

if TYPE_CHECKING:
    from ..clients.client import Client
    from ..wire.many_jobs import ItemResult

COLUMNS = ("id", "at", "action", "by", "jobs", "undone", "left", "lost")
NAMED_MAX = 20  # of thousands, so that a terminal still shows how many came back


def add(parser: argparse.ArgumentParser) -> None:
    """Declares the command."""
    command(parser, run)
    parser.add_argument("id", nargs="?", help="the number that the command has printed")
    parser.add_argument("--list", action="store_true", help="what can be taken back")
    parser.add_argument("--dry-run", action="store_true", help="only say what it would do")


def run(args: Namespace) -> int:
    """quorate undo"""
    if args.list == (args.id is not None):
        raise UsageError("give the id of what is to be undone, or --list")
    if args.list:
        found = with_client(args, lambda client: client.undo.list())
        print_rows(args, plain(found), COLUMNS)
        return 0
    left = answer = with_client(args, lambda client: client.undo.run(args.id, dry_run=True))
    if not args.dry_run:
        with progress(lambda: f"`quorate undo {args.id}` goes on with the rest") as tell:
            answer = with_client(args, lambda client: client.undo.run(args.id, tell=tell))
    how = "at most could be as before; nothing was done" if args.dry_run else "as before"
    if answer.undone and not left.undone:
        how = "came back at an earlier undo; nothing was left to do"
    print_done(args, f"{answer.undone} {how}", plain(answer))
    shown, stays = answer.left[:NAMED_MAX], "would be left" if args.dry_run else "is left"
    tasks = with_client(args, partial(_tasks, shown)) if shown else []
    for each, task in zip(shown, tasks, strict=True):
        complain(f"job {each.id}{task} {stays}: {each.detail}")
    count = answer.left_count + (len(answer.left) if args.dry_run else 0)
    if count > NAMED_MAX:
        others = count - len(shown)
        complain(f"{others} more jobs are left; --json names the first thousand, and why")
    return 1 if answer.left and not args.dry_run else 0


async def _tasks(jobs: list[ItemResult], client: Client) -> list[str]:
    """An id alone does not say that it is the refund which has begun."""
    import asyncio

    found = await asyncio.gather(
        *(client.jobs.get(each.id) for each in jobs), return_exceptions=True
    )
    return ["" if isinstance(each, BaseException) else f" ({each.name})" for each in found]


def way_back(undo: str | None) -> str:
    """What a command says behind what it has done."""
    return f"\nto take it back within an hour: quorate undo {undo}" if undo else ""


def way_back_from(undo: str | None = None) -> str:
    """The same in the middle of it, when perhaps no answer has named the undo yet."""
    if not undo:
        return "`quorate undo --list` shows how to take back what was done until then"
    return f"`quorate undo {undo}` takes back what was done until then"


def way_back_for_many(args: Namespace, undo: str | None) -> str:
    """The same, and for how many there was no room."""
    from ..errors import QuorateError

    if not undo or wants_json(args):
        return ""
    try:
        kept = with_client(args, lambda client: client.undo.run(undo, dry_run=True))
    except QuorateError:
        return way_back(undo)
    lost = f"\n{kept.left_count} of them cannot be taken back: there was no room to keep them"
    return (way_back(undo) if kept.undone or kept.left else "") + (lost if kept.left_count else "")

"""`quorate locks ...`: who has which lock, and who waits for it."""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING

from .answers import Shown, ask, done
from .options import Commands, option
from .simple import add_list

if TYPE_CHECKING:
    from ..clients.client import Client

COLUMNS = ("name", "size", "free", "owner", "fence", "since", "expires_at", "waiting")


def add(verbs: Commands) -> None:
    """Declares the verbs."""
    add_list(verbs, "locks", COLUMNS, "list the locks that are taken")
    release = ask(verbs, "release", run_release, "take a lock from its owner, for the next one")
    release.add_argument("name")
    option(release, "--owner", scope="locks", help="only if this one has it or waits for it")
    resize = ask(verbs, "resize", run_resize, "let several owners have a lock at a time")
    resize.add_argument("name")
    resize.add_argument("size", type=int, help="how many places it has")


async def run_resize(client: Client, args: Namespace) -> Shown:
    """quorate locks resize"""
    view = await client.locks.resize(args.name, args.size)
    text = f"lock {args.name} has {view.size} place{'s' * (view.size > 1)}"
    return done(text, {"name": args.name, "size": view.size})


async def run_release(client: Client, args: Namespace) -> Shown:
    """quorate locks release"""
    owner = args.owner or (await client.locks.get(args.name)).owner
    await client.locks.release(args.name, owner)
    return done(f"{owner} no longer has lock {args.name}", {"name": args.name, "owner": owner})

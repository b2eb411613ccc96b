"""`quorate limits ...`: how many jobs with a key run at a time, and how fast they start."""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING

from .answers import Shown, ask, done
from .options import Commands, UsageError, option
from .queues import (
    breaker_options,
    breaker_text,
    limit_options,
    limits_of,
    limits_text,
    open_options,
)
from .simple import add_list

if TYPE_CHECKING:
    from ..clients.client import Client

COLUMNS = (
    "key", "value", "concurrency", "rate", "burst", "weight", "running", "paused", "breaker",
    "breaker_opened_at", "note",
)  # fmt: skip


def add(verbs: Commands) -> None:
    """Declares the verbs."""
    add_list(verbs, "limits", COLUMNS, "list the limits of keys")
    put = ask(verbs, "set", run_set, "limit the jobs of each value of a key, or of one")
    limit_options(put)
    breaker_options(put)
    put.add_argument("--weight", type=int, help="its share of queues that are fair by the key (1)")
    delete = ask(verbs, "delete", run_delete, "take a limit away")
    pause = ask(verbs, "pause", run_pause, "start no more jobs of one value; what runs goes on")
    resume = ask(verbs, "resume", run_resume, "start jobs of one value again")
    breaks = ask(verbs, "breaker", run_break, "hold jobs of one value back until one succeeds")
    for parser in (pause, resume, breaks):
        parser.add_argument("key", help="as jobs name it: customer")
        parser.add_argument("value")
    open_options(breaks)
    option(pause, "--note", scope="queue", help="why, for whoever wonders")
    for parser in (put, delete):
        parser.add_argument("key", help="as jobs name it: customer")
        parser.add_argument("value", nargs="?", help="one of its values; left out, each by itself")


async def run_set(client: Client, args: Namespace) -> Shown:
    """quorate limits set"""
    limits = limits_of(args, needed=args.weight is None)
    if args.weight is not None:
        limits["weight"] = args.weight
    if not any(limits.values()):
        raise UsageError("nothing is left of this limit: take it away with `quorate limits delete`")
    view = await client.limits.set(args.key, args.value, **limits)
    share = [f"has a weight of {view.weight}"] if view.weight else []
    text = " and ".join(filter(None, [limits_text(view), *share]))
    return done(f"{_whose(args)} {text}", view)


async def run_pause(client: Client, args: Namespace) -> Shown:
    """quorate limits pause"""
    note = args.note or ""
    view = await client.limits.pause(args.key, args.value, note=note)
    return done(f"{_whose(args)} is paused; {view.running} jobs still run", {"paused": True})


async def run_resume(client: Client, args: Namespace) -> Shown:
    """quorate limits resume"""
    await client.limits.resume(args.key, args.value)
    return done(f"{_whose(args)} goes on", {"paused": False})


async def run_break(client: Client, args: Namespace) -> Shown:
    """quorate limits breaker"""
    if args.state == "close":
        view = await client.limits.close_breaker(args.key, args.value)
    else:
        view = await client.limits.open_breaker(args.key, args.value, note=args.note or "")
    text = f"jobs with {_whose(args)} {breaker_text(args.state)}"
    return done(text, view)


async def run_delete(client: Client, args: Namespace) -> Shown:
    """quorate limits delete"""
    await client.limits.delete(args.key, args.value)
    return done(f"{_whose(args)} has no limit of its own", {"key": args.key})


def _whose(args: Namespace) -> str:
    return f"{args.key} {args.value}" if args.value else f"each {args.key}"

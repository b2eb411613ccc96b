"""`quorate checkins ...`: work that runs elsewhere, and tells when it has run."""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING

from ..wire.checkins import CheckinRequest
from .answers import Shown, ask, done
from .options import Commands, UsageError
from .simple import add_delete, add_list, add_set, add_show

if TYPE_CHECKING:
    from ..clients.client import Client

AGAIN = "--retry 60 --retry-delay 10 --retry-connrefused"  # for ten minutes, if no node answers
COLUMNS = ("name", "state", "expected_at", "heard_at", "note")


def add(verbs: Commands) -> None:
    """Declares the verbs."""
    add_list(verbs, "checkins", COLUMNS, "list the check-ins, and how each of them is")
    add_show(verbs, "checkins", "everything about one, with the address at which it tells")
    add_set(verbs, "checkins", CheckinRequest)
    tell = ask(verbs, "command", run_command, "print what to put behind the line that runs it")
    tell.add_argument("name")
    add_delete(verbs, "checkins", "delete one; its address is good for nothing then")


async def run_command(client: Client, args: Namespace) -> Shown:
    """quorate checkins command"""
    view = await client.checkins.get(args.name)
    if view.path is None:
        raise UsageError("its address is for operators: this key may only look")
    *others, last = (f"{node}{view.path}" for node in client.transport.nodes)
    calls = [*(f"curl -fsS -m 10 {each}" for each in others), f"curl -fsS -m 10 {AGAIN} {last}"]
    command = f"({' || '.join(calls)})" if others else calls[0]
    return done(command, {"name": args.name, "command": command})

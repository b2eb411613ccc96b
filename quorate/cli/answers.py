"""Commands that ask the cluster and show its answer: what each of them does is one async function.

async def run_resize(client: Client, args: Namespace) -> Shown:
    view = await client.locks.resize(args.name, args.size)
    return done(f"lock {args.name} has {view.size} places", view)
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from .options import Commands, leaf, with_client
from .output import print_done, print_item, print_rows

if TYPE_CHECKING:
    from ..clients.client import Client

Shown = Callable[[argparse.Namespace], None]
Work = Callable[["Client", argparse.Namespace], Coroutine[Any, Any, Shown]]


def ask(commands: Commands, name: str, work: Work, help: str) -> argparse.ArgumentParser:
    """Declares a command that does `work` with a client. What reads standard input does so before:
    Ctrl-C would only cancel the work, and not end the reading."""

    def run(args: argparse.Namespace) -> None:
        show = with_client(args, lambda client: work(client, args))
        show(args)

    return leaf(commands, name, run, help)


def rows(found: Iterable[Any], columns: Sequence[str]) -> Shown:
    """A table, or a JSON line for each."""
    return lambda args: print_rows(args, plain(found), columns)


def item(view: Any) -> Shown:
    """All that is known of one thing."""
    return lambda args: print_item(args, plain(view))


def done(text: str, data: Any) -> Shown:
    """A sentence for people, `data` for programs."""
    return lambda args: print_done(args, text, plain(data))


def plain(found: Any) -> Any:
    """Structs as dicts."""
    import msgspec

    return msgspec.to_builtins(found)

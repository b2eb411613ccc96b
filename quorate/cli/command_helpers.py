"""Helpers for commands that send a request to the cluster and print the response.

Such a command is one async function, which returns a `Shown`: a callable that prints the result.

    async def run_resize(client: Client, args: Namespace) -> Shown:
        view = await client.locks.resize(args.name, args.size)
        return done(f"lock {args.name} has size {view.size}", view)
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
    """Adds a subcommand that runs `work` with a client. A command that reads standard input must
    use `leaf` and read first: Ctrl-C would cancel `work` without interrupting the read."""

    def run(args: argparse.Namespace) -> None:
        show = with_client(args, lambda client: work(client, args))
        show(args)

    return leaf(commands, name, run, help)


def rows(found: Iterable[Any], columns: Sequence[str]) -> Shown:
    """Returns a printer that shows the items as a table, or as one JSON line each."""
    return lambda args: print_rows(args, plain(found), columns)


def item(view: Any) -> Shown:
    """Returns a printer that shows all fields of one object."""
    return lambda args: print_item(args, plain(view))


def done(text: str, data: Any) -> Shown:
    """Returns a printer that shows `text`, or `data` in JSON mode."""
    return lambda args: print_done(args, text, plain(data))


def plain(found: Any) -> Any:
    """Converts Structs to dicts, recursively."""
    import msgspec

    return msgspec.to_builtins(found)

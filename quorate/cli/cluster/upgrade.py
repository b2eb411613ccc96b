"""`quorate cluster upgrade`: raises the feature level, the irreversible last step of an upgrade."""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING, Any

from ..command_helpers import Shown, ask, done
from ..options import Commands, option

if TYPE_CHECKING:
    from ...clients.client import Client


def add(verbs: Commands) -> None:
    """Adds the `upgrade` subcommand to `quorate cluster`."""
    parser = ask(
        verbs,
        "upgrade",
        run,
        "raise the feature level to enable the new release's features; older releases "
        "can then no longer join",
    )
    option(
        parser,
        "--to",
        scope="upgrade",
        type=int,
        help="the feature level (default: the highest that any node supports)",
    )
    option(
        parser,
        "--dry-run",
        scope="upgrade",
        action="store_true",
        help="only check whether all nodes are ready for the new feature level",
    )


async def run(client: Client, args: Namespace) -> Shown:
    """Runs `quorate cluster upgrade`."""
    answer = await client.upgrade(args.to, dry_run=args.dry_run)
    return done(_sentence(answer), answer)


def _sentence(answer: dict[str, Any]) -> str:
    before, level = answer["before"], answer["level"]
    if before == level:
        return f"the cluster is at feature level {level} already"
    if answer["dry_run"]:
        return f"the cluster can be raised from feature level {before} to {level}"
    return f"raised from feature level {before} to {level}"

"""`quorate cluster upgrade`: the last step of a rolling upgrade, and the one without a way back."""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING, Any

from ..answers import Shown, ask, done
from ..options import Commands, option

if TYPE_CHECKING:
    from ...clients.client import Client


def add(verbs: Commands) -> None:
    """Declares the command among those of `cluster`."""
    parser = ask(
        verbs, "upgrade", run, "use what the nodes' new release brought; older ones are shut out"
    )
    option(
        parser,
        "--to",
        scope="upgrade",
        type=int,
        help="feature level; without it the highest that any node knows",
    )
    option(
        parser,
        "--dry-run",
        scope="upgrade",
        action="store_true",
        help="only say whether all nodes are ready for it",
    )


async def run(client: Client, args: Namespace) -> Shown:
    """quorate cluster upgrade"""
    answer = await client.upgrade(args.to, dry_run=args.dry_run)
    return done(_sentence(answer), answer)


def _sentence(answer: dict[str, Any]) -> str:
    before, level = answer["before"], answer["level"]
    if before == level:
        return f"the cluster is at feature level {level} already"
    if answer["dry_run"]:
        return f"the cluster can be raised from feature level {before} to {level}"
    return f"raised from feature level {before} to {level}"

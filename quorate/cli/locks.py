"""`quorate locks`: list, release and resize locks."""

from argparse import Namespace

from .command_helpers import Printer, add_client_command, text_printer
from .generated_crud_commands import add_list
from .options import Subparsers, option
lazy from ..clients.client import Client

COLUMNS = ("name", "size", "free", "owner", "fence", "since", "expires_at", "waiting")


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    add_list(verbs, "locks", COLUMNS, "list the locks that are held")
    release = add_client_command(
        verbs,
        "release",
        run_release,
        "force the owner to release a lock, so that the next waiter gets it",
    )
    release.add_argument("name")
    option(
        release,
        "--owner",
        scope="locks",
        help="release only if this owner holds the lock or waits for it",
    )
    resize = add_client_command(
        verbs, "resize", run_resize, "set how many owners may hold a lock at once (semaphore)"
    )
    resize.add_argument("name")
    resize.add_argument("size", type=int, help="how many owners may hold the lock at once")


async def run_resize(client: Client, args: Namespace) -> Printer:
    """Runs `quorate locks resize`."""
    view = await client.locks.resize(args.name, args.size)
    text = f"lock {args.name} allows {view.size} owner{'s' * (view.size > 1)} at a time"
    return text_printer(text, {"name": args.name, "size": view.size})


async def run_release(client: Client, args: Namespace) -> Printer:
    """Runs `quorate locks release`."""
    owner = args.owner or (await client.locks.get(args.name)).owner
    await client.locks.release(args.name, owner)
    return text_printer(
        f"{owner} no longer has lock {args.name}", {"name": args.name, "owner": owner}
    )

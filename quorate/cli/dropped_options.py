"""Refuses a `set` command that would drop stored options which it does not mention.

A `set` command replaces a whole resource. It therefore reads the resource first, unless it has
`--replace`.
"""

from argparse import ArgumentParser, Namespace
from collections.abc import Awaitable, Callable, Mapping

lazy from ..errors import NotFound, QuorateError


def add_replace_flag(parser: ArgumentParser) -> None:
    """Adds --replace. It deliberately has no environment variable."""
    parser.add_argument(
        "--replace",
        action="store_true",
        help="drop the stored options that this command omits, instead of refusing the command",
    )


async def refuse_dropped_options[V](
    args: Namespace,
    read: Callable[[], Awaitable[V]],
    dropped: Callable[[V], Mapping[str, object]],
) -> None:
    """Raises QuorateError if the command would drop an option of the resource that `read` returns.
    `dropped` maps each flag to whether that would happen to its option."""

    if args.replace:
        return
    try:
        stored = await read()
    except NotFound:
        return
    if flags := [flag for flag, is_dropped in dropped(stored).items() if is_dropped]:
        group = args.prog.removesuffix(" set")
        raise QuorateError(
            f"nothing was changed, because this command would drop stored options: "
            f"{', '.join(flags)}. Repeat them to keep them, or pass --replace to drop them. "
            f"`{group} list --json` shows what is stored."
        )

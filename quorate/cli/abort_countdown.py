"""Gives the user a few seconds to abort a destructive command with Ctrl-C.

There is no prompt, because a prompt would block a script that was started in a terminal.
"""

from __future__ import annotations

import argparse
import sys
import time

from .output import complain, wants_json

SECONDS = 3


def yes_option(parser: argparse.ArgumentParser) -> None:
    """Adds --yes. It deliberately has no environment variable."""
    parser.add_argument(
        "--yes",
        action="store_true",
        help=f"skip the {SECONDS}-second countdown in which you can abort at a terminal",
    )


def is_watched(args: argparse.Namespace) -> bool:
    """Returns whether the command is interactive, so that a user could abort it."""
    return not args.yes and not wants_json(args) and sys.stdin.isatty()


def wait_for_abort(what: str) -> bool:
    """Announces the action and waits. Returns False if the user presses Ctrl-C."""
    complain(f"about to {what} in {SECONDS} s; press Ctrl-C to abort")
    try:
        time.sleep(SECONDS)
    except KeyboardInterrupt:
        return False
    return True

"""The flags that declare a worker's price, for `quorate report --cost`."""

from __future__ import annotations

import argparse
from typing import Any

from ..options import option

NAMES = ("price", "regular_price", "preemptible", "off_peak")


def add(parser: argparse.ArgumentParser) -> None:
    """Adds the options of the command to its parser."""
    option(
        parser,
        "--price",
        help="the hourly price of the whole worker, e.g. 0.12/h; jobs are charged by slot",
    )
    option(
        parser,
        "--regular-price",
        help="the price without the --preemptible or --off-peak discount, to report savings",
    )
    option(
        parser,
        "--off-peak",
        help=(
            "the local hours in which the discounted --price applies, e.g. 22:00-06:00; "
            "--regular-price applies otherwise"
        ),
    )
    option(
        parser,
        "--preemptible",
        action="store_true",
        help="the machine may be reclaimed at any time, like a spot instance",
    )


def said(args: argparse.Namespace) -> dict[str, Any]:
    """Returns the price flags as keyword arguments for `Worker`."""
    return {name: getattr(args, name) for name in NAMES}

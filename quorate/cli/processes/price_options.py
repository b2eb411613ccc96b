"""What a worker costs, for `quorate report --cost`."""

from __future__ import annotations

import argparse
from typing import Any

from ..options import option

NAMES = ("price", "regular_price", "preemptible", "off_peak")


def add(parser: argparse.ArgumentParser) -> None:
    """Declares the options."""
    option(parser, "--price", help="of an hour of the whole worker, as 0.12/h: jobs pay by slots")
    option(
        parser,
        "--regular-price",
        help="what it costs if not --preemptible or --off-peak: the report tells what was saved",
    )
    option(parser, "--off-peak", help="local hours in which --price holds, as 22:00-06:00")
    option(
        parser,
        "--preemptible",
        action="store_true",
        help="the machine may be taken back at any time, as spot instances are",
    )


def said(args: argparse.Namespace) -> dict[str, Any]:
    """For `Worker`."""
    return {name: getattr(args, name) for name in NAMES}

"""The logging flags of a worker."""

from __future__ import annotations

import argparse

from ..options import option


def add(parser: argparse.ArgumentParser) -> None:
    option(
        parser,
        "--log-prints",
        action="store_true",
        help="also capture what jobs print to stdout and stderr in each job's log",
    )
    option(
        parser,
        "--log-format",
        choices=("text", "json"),
        default="text",
        help="the format of the worker's log: lines of text, or JSON with times in UTC (default: "
        "text)",
    )
    option(
        parser,
        "--log-level",
        choices=("debug", "info", "warning", "error"),
        default="info",
        help="the level of the worker's own log on stderr (default: info)",
    )

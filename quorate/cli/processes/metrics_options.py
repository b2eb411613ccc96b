"""The `--metrics` flag of the commands that run a worker."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from ... import extend
from ..options import UsageError, option

if TYPE_CHECKING:
    from ...worker import Worker


def add_option(parser: argparse.ArgumentParser) -> None:
    """Adds the `--metrics` flag."""
    option(
        parser,
        "--metrics",
        metavar="ADDRESS",
        help=(
            "serve Prometheus metrics at this address: 9464, or 0.0.0.0:9464 to allow other "
            "machines"
        ),
    )


def serve(address: str | None, worker: Worker) -> None:
    """Starts serving the worker's metrics, if an address is given."""
    if not address:
        return
    serve_metrics = extend.hook("metrics.serve")
    try:
        serve_metrics(address, worker)
    except (ValueError, OSError) as error:
        raise UsageError(f"metrics cannot be served at --metrics {address}: {error}") from None

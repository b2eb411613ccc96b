"""`--metrics` of commands that run a worker."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from ... import extend
from ..options import UsageError, option

if TYPE_CHECKING:
    from ...worker import Worker


def add_option(parser: argparse.ArgumentParser) -> None:
    """Declares it."""
    option(
        parser,
        "--metrics",
        metavar="ADDRESS",
        help="where Prometheus finds what this worker does: 9464, or 0.0.0.0:9464 for other "
        "machines",
    )


def serve(address: str | None, worker: Worker) -> None:
    """From now on, if an address is given."""
    if not address:
        return
    serve_metrics = extend.hook("metrics.serve")
    try:
        serve_metrics(address, worker)
    except (ValueError, OSError) as error:
        raise UsageError(f"--metrics {address}: {error}") from None

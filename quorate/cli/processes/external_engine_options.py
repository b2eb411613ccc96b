"""The flags that let a worker give jobs to Kubernetes, Ray and Dask."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from ..options import option

if TYPE_CHECKING:
    from ...executors.engine_settings import Engines


def add(parser: argparse.ArgumentParser) -> None:
    option(
        parser,
        "--kubernetes",
        metavar="NAMESPACE",
        help="run the task `kubernetes`, with the pod's service account or a kubeconfig",
    )
    option(
        parser,
        "--kubernetes-queues",
        help="run jobs of the built-in task `kubernetes` only from these queues",
    )
    option(
        parser,
        "--ray",
        metavar="URL",
        help="run the task `ray`, using the Jobs API at this address, such as http://head:8265",
    )
    option(
        parser, "--ray-queues", help="run jobs of the built-in task `ray` only from these queues"
    )
    option(
        parser,
        "--dask",
        metavar="ADDRESS",
        help=(
            "run the task `dask`, using the scheduler at this address, such as tcp://scheduler:8786"
        ),
    )
    option(
        parser, "--dask-queues", help="run jobs of the built-in task `dask` only from these queues"
    )


def engines_of(args: argparse.Namespace) -> Engines:
    """Builds the engine settings from the flags."""
    from ...executors.engine_settings import Engines

    return Engines(args.kubernetes or "", args.ray or "", args.dask or "")

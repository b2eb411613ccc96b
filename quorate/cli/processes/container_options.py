"""The flags that let a worker run jobs in containers."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from ..options import option

if TYPE_CHECKING:
    from ...executors.engine_settings import ContainerRules


def add(parser: argparse.ArgumentParser) -> None:
    option(
        parser,
        "--containers",
        metavar="IMAGES",
        help=(
            "enable the task `container`, using the engine at DOCKER_HOST, and allow these "
            "images, such as python:*,registry.example.org/*, or * for all"
        ),
    )
    option(
        parser,
        "--container-queues",
        help="run jobs of the built-in task `container` only from these queues",
    )
    option(
        parser,
        "--container-volumes",
        help="folders and volumes that containers may mount, such as /data:ro,models",
    )
    option(
        parser, "--container-network", help="the network that containers join, as for `docker run`"
    )


def rules_of(args: argparse.Namespace) -> ContainerRules:
    """Builds the container rules from the flags."""
    from ...executors.engine_settings import ContainerRules

    return ContainerRules(
        _names(args.containers), _names(args.container_volumes), args.container_network or ""
    )


def _names(text: str | None) -> tuple[str, ...]:
    return tuple(name.strip() for name in (text or "").split(",") if name.strip())

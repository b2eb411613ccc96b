"""Explains that a node may have refused a request because its release is older."""

import re
from collections.abc import Awaitable
from contextlib import suppress

from .. import __version__
from ..errors import QuorateError, ValidationError
lazy from ..clients.client import Client


async def naming_older_nodes[T](client: Client, work: Awaitable[T]) -> T:
    """Awaits `work`. If a node finds a request invalid, the error names the older releases that the
    cluster's members run."""
    try:
        return await work
    except ValidationError as error:
        # Only a node lists invalid fields. The client's own refusals must not wait for a cluster.
        if error.errors and (older := await _older_releases(client)):
            error.args = (
                f"{error} (the cluster has nodes of Quorate {', '.join(older)}: if this command or "
                f"option is new in {__version__}, upgrade the nodes first)",
            )
        raise


async def _older_releases(client: Client) -> list[str]:
    with suppress(QuorateError):
        members = (await client.cluster(consistency="stale")).get("members", ())
        releases = {each.get("version") or "" for each in members}
        return sorted(each for each in releases if [] < _numbers(each) < _numbers(__version__))
    return []


def _numbers(release: str) -> list[int]:
    return [int(each) for each in re.findall(r"\d+", release)[:3]]

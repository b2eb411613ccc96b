"""Exports finished jobs as OpenTelemetry traces. `spans` builds them, and `exporter` sends them."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cluster.actors.actor import Actor
    from cluster.raft_state import RaftState
    from cluster.settings import Settings


def exporters(raft: RaftState, settings: Settings) -> list[Actor]:
    """Return the trace exporter in a list, or an empty list if tracing is off."""
    if not settings.traces_to:
        return []
    from cluster.actors.traces.exporter import TraceExporter

    return [TraceExporter(raft, settings)]

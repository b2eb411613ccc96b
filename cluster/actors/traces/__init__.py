"""Exports finished jobs as OpenTelemetry traces, if the setting `traces_to` names a collector.

`spans` converts a finished job to spans. `TraceExporter` in `exporter` is the actor that sends
them. Every node buffers all failed jobs and a sample of the others, but only the leader sends.

The export is best effort and never changes the replicated state. A full buffer drops its oldest
jobs. Span ids are derived from the job, so a span that a new leader sends again has the same id.
"""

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

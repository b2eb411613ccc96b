"""Collects diagnostics for a misbehaving node, in one answer of limited size.

The node responds itself, even without a leader, and while it starts, drains or is out of memory.
The response has no payloads, and the secrets from the settings are masked in all its text.
"""

import asyncio
import gc
import os
import platform
import sys
from importlib.metadata import version
from pathlib import Path
from typing import Any

from cluster.actors.node_parts import NodeParts
from cluster.services.base.times import time_field
from cluster.services.nodes.health import node_warnings, readiness_checks
from cluster.settings import Settings
from cluster.vitals.event_loop_watchdog import task_stacks, thread_stacks
from quorate.wire.health import DebugAnswer, DebugFile

FILES_MAX = 500
LINES_MAX = 500
PACKAGES = (
    "aiohttp",
    "croniter",
    "isal",
    "msgspec",
    "prometheus-client",
    "psutil",
    "pysyncobj",
    "tzdata",
    "uvloop",
)


async def get_debug(node: NodeParts) -> DebugAnswer:
    files = await asyncio.to_thread(files_in, node.settings.data)
    tasks, task_lines = task_stacks()
    answer = DebugAnswer(
        node_id=node.raft.node_id,
        at=time_field(node.clock.now_ms()),
        versions=_versions(node),
        settings=node.settings.public(),
        readiness=readiness_checks(node),
        warnings=node_warnings(node),
        status=node.raft.status(),
        queues=node.vitals.queues(),
        process=_process(node),
        files=files[:FILES_MAX],
        files_left_out=max(len(files) - FILES_MAX, 0),
        tasks_total=tasks,
        tasks=task_lines[:LINES_MAX],
        threads=thread_stacks()[:LINES_MAX],
        log=node.vitals.recent.lines(),
    )
    return _without_secrets(answer, node.settings)


def files_in(folder: Path) -> list[DebugFile]:
    """Lists all files in the data folder, oldest first."""
    found = []
    for path in folder.rglob("*"):
        try:
            stat = path.stat()
        except OSError:
            continue  # The file was removed in the meantime.
        if path.is_file():
            found.append((int(stat.st_mtime * 1000), str(path.relative_to(folder)), stat.st_size))
    return [DebugFile(name, size, time_field(at_ms)) for at_ms, name, size in sorted(found)]


def _versions(node: NodeParts) -> dict[str, str]:
    found = {
        "quorate": node.clocks.version,
        "python": sys.version.split()[0],
        "platform": platform.platform(),
        "releases": node.clocks.releases,
    }
    for package in PACKAGES:
        found[package] = version(package)
    return found


def _process(node: NodeParts) -> dict[str, Any]:
    return {
        "pid": os.getpid(),
        "event_loop": type(asyncio.get_running_loop()).__module__,
        "load_average": os.getloadavg(),
        "gc_thresholds": gc.get_threshold(),
        "gc_counts": gc.get_count(),
        "gc_collections": [each["collections"] for each in gc.get_stats()],
        "gc_frozen": gc.get_freeze_count(),
        **node.vitals.facts(),
    }


def _without_secrets(answer: DebugAnswer, settings: Settings) -> DebugAnswer:
    """Masks secrets in every string, because a log line or a task name can contain anything."""

    def masked(value: Any) -> Any:
        if isinstance(value, str):
            return settings.without_secrets(value)
        if isinstance(value, dict):
            return {masked(key): masked(item) for key, item in value.items()}
        if isinstance(value, list | tuple):
            return [masked(item) for item in value]
        if isinstance(value, DebugFile):
            return DebugFile(masked(value.name), value.bytes, value.modified)
        return value

    names = DebugAnswer.__struct_fields__
    return DebugAnswer(**{name: masked(getattr(answer, name)) for name in names})

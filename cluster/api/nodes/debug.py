"""GET /v1/debug: diagnostics for a misbehaving node, in one response of limited size.

The node responds itself, even without a leader, and while it starts, drains or is out of memory.
The response has no payloads, and the secrets from the settings are masked in all its text.
"""

from __future__ import annotations

import asyncio
import gc
import os
import platform
import sys
from pathlib import Path
from typing import Any

from cluster.actors.services_for_api import Services
from cluster.api.access.role_permissions import OPERATE
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, Routes
from cluster.api.job_rendering import time_field
from cluster.api.nodes.health import node_warnings, readiness_checks
from cluster.settings import Settings
from cluster.vitals.event_loop_watchdog import task_stacks, thread_stacks
from quorate.wire.health import DebugAnswer, DebugFile
from quorate.wire.installed_package_version import package_version

routes = Routes("health", cells=Cells.NODE)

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


@routes.add(
    "GET",
    "/v1/debug",
    "Show this node's diagnostics: status, asyncio tasks, threads, files and recent log lines",
    need=OPERATE,
    local=True,
)
async def get_debug(call: ApiRequest[None, Query]) -> DebugAnswer:
    services = call.services
    files = await asyncio.to_thread(files_in, services.settings.data)
    tasks, task_lines = task_stacks()
    answer = DebugAnswer(
        node_id=services.raft.node_id,
        at=time_field(services.clock.now_ms()),
        versions=_versions(services),
        settings=services.settings.public(),
        readiness=readiness_checks(services),
        warnings=node_warnings(services),
        status=services.raft.status(),
        queues=services.vitals.queues(),
        process=_process(services),
        files=files[:FILES_MAX],
        files_left_out=max(len(files) - FILES_MAX, 0),
        tasks_total=tasks,
        tasks=task_lines[:LINES_MAX],
        threads=thread_stacks()[:LINES_MAX],
        log=services.vitals.recent.lines(),
    )
    return _without_secrets(answer, services.settings)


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


def _versions(services: Services) -> dict[str, str]:
    found = {
        "quorate": services.clocks.version,
        "python": sys.version.split()[0],
        "platform": platform.platform(),
        "releases": services.clocks.releases,
    }
    for package in PACKAGES:
        found[package] = package_version(package, "not installed")
    return found


def _process(services: Services) -> dict[str, Any]:
    return {
        "pid": os.getpid(),
        "event_loop": type(asyncio.get_running_loop()).__module__,
        "load_average": os.getloadavg(),
        "gc_thresholds": gc.get_threshold(),
        "gc_counts": gc.get_count(),
        "gc_collections": [each["collections"] for each in gc.get_stats()],
        "gc_frozen": gc.get_freeze_count(),
        **services.vitals.facts(),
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

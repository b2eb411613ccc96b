"""A cluster's observed state in the form that guarantees.py checks, however it was read."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from chaos.live.clients.traffic import calendar_content, schedule_content
from chaos.live.judge.health import listed
from chaos.live.judge.history import Row
from chaos.live.processes import LocalCluster, NodeChild


@dataclass
class SeenJob:
    status: str
    mark: Any
    attempt: int
    output: Any = None
    schedule_id: str = ""
    unique_key: str = ""


@dataclass
class Seen:
    """Schedules and calendars have the content that clients record. A field is None if this way of
    reading the state does not show it."""

    jobs: dict[str, SeenJob] = field(default_factory=dict)
    schedules: dict[str, tuple[Any, int]] = field(default_factory=dict)  # content, version
    calendars: dict[str, tuple[Any, int]] = field(default_factory=dict)
    workers: int = 0
    next_job_id: int | None = None
    requests: dict[str, tuple[str, ...]] | None = None  # idempotency key -> job ids
    uniques: dict[str, str] | None = None  # unique key: the job that holds it


def of_rows(rows: Iterable[Row]) -> Seen:
    """Builds a Seen from the job rows that a node lists."""
    seen = Seen()
    for row in rows:
        key = row["unique_key"]  # the state scopes a unique key by task
        seen.jobs[row["job_id"]] = SeenJob(
            row["status"], row["payload"], row["attempt"], row["output"],
            row["schedule_id"] or "", f"{key}\n{row['name']}" if key else "",
        )  # fmt: skip
    return seen


async def ask(cluster: LocalCluster, node: NodeChild) -> Seen:
    """Reads one node's jobs, schedules, calendars and workers through the API."""
    seen = of_rows(await listed(cluster, node))
    for one in (await cluster.get("/v1/schedules?limit=500&consistency=stale", node))["items"]:
        seen.schedules[one["id"]] = (schedule_content(one), one["version"])
    for one in (await cluster.get("/v1/calendars", node))["items"]:
        whole = await cluster.get(f"/v1/calendars/{one['name']}", node)
        seen.calendars[one["name"]] = (calendar_content(whole), whole["version"])
    seen.workers = len((await cluster.get("/v1/workers", node))["items"])
    return seen

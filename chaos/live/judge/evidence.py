"""Collects the records of clients, workers and nodes into one history."""

import asyncio
from collections.abc import Awaitable, Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from chaos.live.clients.recurring import SCHEDULES, STEPS_MS
from chaos.live.clients.request_log import Told
from chaos.live.judge.health import listed
from chaos.live.judge.history import History, Omission, Recurrence, Row
from chaos.live.processes import LocalCluster, NodeChild
from quorate.contrib.drill import worker_attempt_log as journal

AT_ONCE = 8  # concurrent requests to the cluster
OMITTED = ("missed", "skipped", "merged")


async def gather(cluster: LocalCluster, told: Told, runs_file: Path, owed_until_ms: int) -> History:
    """The cluster must be idle. Schedules must account for occurrences up to `owed_until_ms`."""
    told.runs = journal.read(runs_file)
    history = History(told)
    for node in cluster.nodes:
        rows = await listed(cluster, node)
        history.nodes[node.name] = {row["job_id"]: row for row in rows}
        status = await cluster.get("/v1/cluster", node)
        history.digests[node.name] = (status["applied_index"], status["digest"])
    ids = list(history.jobs)
    events = await _some_at_once(_timeline(cluster, job_id) for job_id in ids)
    history.timelines = dict(zip(ids, events, strict=True))
    for schedule_id in SCHEDULES:
        history.recurrences[schedule_id] = await _recurrence(cluster, schedule_id, owed_until_ms)
    return history


async def _timeline(cluster: LocalCluster, job_id: str) -> list[Row]:
    answer = await cluster.get(f"/v1/jobs/{job_id}/timeline")
    events: list[Row] = answer["events"]
    return events


async def _some_at_once[T](questions: Iterable[Awaitable[T]]) -> list[T]:
    limit = asyncio.Semaphore(AT_ONCE)

    async def one(question: Awaitable[T]) -> T:
        async with limit:
            return await question

    return await asyncio.gather(*map(one, questions))


async def is_decided(cluster: LocalCluster, until_ms: int) -> bool:
    """Whether every schedule has advanced past `until_ms`."""
    for schedule_id in SCHEDULES:
        following = (await cluster.get(f"/v1/schedules/{schedule_id}"))["next_nominal"]
        if following is None or _ms(following) <= until_ms:
            return False
    return True


def answerable(
    step_ms: int, created_ms: int, until_ms: int, spoken_of: Sequence[int]
) -> tuple[int, int]:
    """Returns the first and last occurrence that a schedule must account for. The range starts at
    its creation, whether or not `spoken_of` reaches back that far. It allows one extra step there,
    because the first occurrence was planned shortly before the creation entered the log."""
    begin_ms = created_ms + 2 * step_ms
    if not spoken_of:  # The range is empty if the run ended before `begin_ms`.
        return begin_ms, until_ms
    first, last = min(spoken_of), max(spoken_of)
    return (
        first - max(first - begin_ms, 0) // step_ms * step_ms,
        last + max(until_ms - last, 0) // step_ms * step_ms,
    )


async def _recurrence(cluster: LocalCluster, schedule_id: str, owed_until_ms: int) -> Recurrence:
    path, step_ms = f"/v1/schedules/{schedule_id}", STEPS_MS[schedule_id]
    runs: dict[str, int] = {}
    omitted: dict[tuple[int, int, str], Omission] = {}
    buffered: set[int] = set()
    for node in cluster.nodes:  # each node may have only part of the history
        for run in await _pages(cluster, node, f"{path}/runs?limit=500", "items"):
            runs[run["job_id"]] = _ms(run["nominal_at"])
        for event in await _pages(cluster, node, f"{path}/timeline?limit=500", "events"):
            if event["kind"] in OMITTED:
                omission = _omission(event)
                omitted[omission.first_ms, omission.last_ms, omission.reason] = omission
            elif event["kind"] == "buffered":
                buffered.add(_ms(event["nominal_at"]))
    spoken_of = [*runs.values()]
    spoken_of += [at_ms for each in omitted.values() for at_ms in (each.first_ms, each.last_ms)]
    schedule = await cluster.get(path)
    owed = answerable(step_ms, _ms(schedule["created_at"]), owed_until_ms, spoken_of)
    launched = sorted((at_ms, job_id) for job_id, at_ms in runs.items())
    told = Recurrence(step_ms, *owed, launched, list(omitted.values()))
    told.waiting = waiting(told, buffered, schedule["buffered"])
    told.is_alone = SCHEDULES[schedule_id]["overlap"] != "allow_all"
    return told


def waiting(told: Recurrence, buffered: set[int], count: int) -> list[int]:
    """Identifies the `count` occurrences that the schedule reports as buffered. Those with a
    `buffered` event come first, newest first. Unrecorded ones follow, as missed ones have no event.
    """
    launched = {at_ms for at_ms, _ in told.launched}
    known = sorted(buffered - launched, reverse=True)
    silent = [
        at_ms
        for at_ms in range(told.from_ms, told.until_ms + 1, told.step_ms)
        if at_ms not in launched | buffered
        and not any(each.first_ms <= at_ms <= each.last_ms for each in told.omitted)
    ]
    return [*known, *silent][:count]


async def _pages(cluster: LocalCluster, node: NodeChild, path: str, items: str) -> list[Row]:
    found: list[Row] = []
    cursor = ""
    while True:
        page: dict[str, Any] = await cluster.get(f"{path}{cursor}", node)
        found += page[items]
        if page["next_cursor"] is None:
            return found
        cursor = f"&cursor={page['next_cursor']}"


def _omission(event: Row) -> Omission:
    first_ms = _ms(event["nominal_at"])
    last = event["last_nominal_at"]
    last_ms = _ms(last) if last else first_ms
    return Omission(first_ms, last_ms, event["count"], event["reason"] or "")


def _ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)

"""Health checks that a cluster of real processes must pass after any fault."""

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any

from chaos.live.processes import LocalCluster, NodeChild

RECORD = re.compile(r"\d{4}-\d\d-\d\d \S+ [A-Z]+ ")  # the start of a log record
JOB_FAILED = " ERROR quorate.task."
ALARMS = (" ERROR ", " CRITICAL ", "Traceback (most recent call last)")


class Broken(Exception):
    """The run cannot continue, and the reason counts as a violation."""


async def listed(cluster: LocalCluster, node: NodeChild) -> list[dict[str, Any]]:
    """Returns all jobs in this node's local state and history, newest first."""
    found: list[dict[str, Any]] = []
    cursor = ""
    while True:
        page = await cluster.get(f"/v1/jobs?limit=500&consistency=stale{cursor}", node)
        found += page["items"]
        if page["next_cursor"] is None:
            return found
        cursor = f"&cursor={page['next_cursor']}"


async def last_states(
    cluster: LocalCluster, nodes: Sequence[NodeChild], patience_s: float = 20.0
) -> dict[str, tuple[int, str]]:
    """Returns each node's log index and digest once all are equal, or after `patience_s`. Raises
    Broken if two nodes had different digests at the same index."""
    states: dict[str, tuple[int, str]] = {}
    digests: dict[int, set[str]] = {}

    async def equal() -> bool:
        for node in nodes:
            status = await cluster.get("/v1/cluster", node)
            states[node.name] = (status["applied_index"], status["digest"])
            digests.setdefault(status["applied_index"], set()).add(status["digest"])
        return len(set(states.values())) == 1

    with suppress(TimeoutError):
        await cluster.until(equal, "equal digests", patience_s)
    if different := {index: found for index, found in digests.items() if len(found) > 1}:
        raise Broken(f"replicas differ: {different}")
    return states


async def equal_digests(cluster: LocalCluster, patience_s: float = 20.0) -> None:
    """Raises Broken unless all nodes converge on the same log index and digest."""
    states = await last_states(cluster, cluster.nodes, patience_s)
    if len(set(states.values())) > 1:
        raise Broken(f"no equal digests within {patience_s:g} s: {states}")


async def metric_faults(
    cluster: LocalCluster, name: str, ordered: Collection[str] = ()
) -> list[str]:
    """Reports the node's nonzero error counters, except the consensus errors in `ordered`."""
    node = next(one for one in cluster.nodes if one.name == name)
    status = await cluster.get("/v1/cluster", node)
    errors = status["consensus"]["errors"]
    unexplained = {each: count for each, count in errors.items() if each not in ordered}
    faults = [f"{name} reports consensus errors: {unexplained}"] if unexplained else []
    samples: dict[str, str] = {}

    async def shown() -> bool:
        """Totals appear only after a restarted node has caught up."""
        text = await cluster.get("/metrics", node)
        samples.update(line.rsplit(" ", 1) for line in text.splitlines() if line[:1] not in "#")
        return "machine_bugs_total" in samples

    await cluster.until(shown, f"the totals of {name}")
    for metric in (
        "machine_bugs_total",
        "quorate_listener_errors",
        "quorate_actor_restarts",
    ):
        if float(samples[metric]):
            faults.append(f"{name}: {metric} is {samples[metric]}")
    return faults


def alarms(children: list[Any]) -> list[str]:
    """Returns the log lines that indicate unexpected errors. Each line is reported only once."""
    found = []
    for child in children:
        lines = child.log_text().splitlines()
        told = getattr(child, "lines_told", 0)
        child.lines_told = len(lines)
        found += [f"{child.name} logged: {line}" for line in _alarming(lines[told:])]
    return found


def _alarming(lines: list[str]) -> Iterator[str]:
    """Yields error lines, except for the intended failures of jobs and their tracebacks."""
    is_of_job = False
    for line in lines:
        if RECORD.match(line):
            is_of_job = JOB_FAILED in line
        if not is_of_job and any(alarm in line for alarm in ALARMS):
            yield line

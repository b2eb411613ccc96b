"""Reads `why` and `problems` while the workload runs, to find waits without a named cause."""

import asyncio
import re
import time
from collections.abc import Callable

from chaos.long_waits import ledger
from chaos.long_waits.checks import Violation
from chaos.long_waits.plan import Pace
from quorate import Client
from quorate.wire.jobs import JobView, Why

# No task works for this many sweeps without a wait.
SWEEPS_MAX = 4
OVERDUE_S = 60  # `problems` lists the undos and locks that others have awaited for this long.
LOCK_HOLDER = re.compile(r"is held by job (\d+)")
NAMED_WAIT = re.compile("it waits for|it sleeps|is tried again")


async def unfinished_jobs(client: Client) -> list[JobView]:
    """A job that changes its status between the requests can be missing."""
    return [
        job
        for status in ("pending", "running")
        for job in (await client.jobs.list(status=status, limit=500)).items
    ]


async def problem_kinds(client: Client) -> set[str]:
    return {each.kind for each in await client.problems.list()}


async def describe_problems(client: Client) -> str:
    return f"`problems` lists {sorted(await problem_kinds(client))}"


class Explanations:
    """`owed_refunds` returns the ids of the given-up orders whose customers await their money."""

    def __init__(
        self,
        client: Client,
        pace: Pace,
        owed_refunds: Callable[[], list[str]],
        report: Callable[[Violation], None],
    ) -> None:
        self._client = client
        self._pace = pace
        self._owed_refunds = owed_refunds
        self._report = report
        self._since_s: dict[tuple[str, str, int], float] = {}  # by rule, job and attempt
        self._reported: set[str] = set()

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(self._pace.sweep_s)
            await self._sweep()

    async def _sweep(self) -> None:
        suspects: dict[tuple[str, str, int], str] = {}
        listed = await problem_kinds(self._client)
        jobs = await unfinished_jobs(self._client)
        pending = {job.id for job in jobs if job.status == "pending"}
        for job in jobs:
            why = await self._client.jobs.why(job.id)
            if "lock_retained" not in listed:
                for holder in pending.intersection(LOCK_HOLDER.findall(why.explanation)):
                    suspects["unlisted lock", holder, 0] = f"job {job.id}: {why.explanation}"
            if rule := _broken_rule(why):
                suspects[rule, job.id, job.attempt] = f"{job.name} {job.id}: {why.explanation}"
        for job_id in self._owed_refunds():
            explanation = (await self._client.jobs.why(job_id)).explanation
            if "undo" not in explanation:
                suspects["unexplained undo", job_id, 0] = f"order {job_id}: {explanation}"
            if {"undos_overdue", "undo_failed"}.isdisjoint(listed):
                suspects["unlisted undo", job_id, 0] = f"order {job_id}: {explanation}"
        now_s = time.time()
        self._since_s = {key: self._since_s.get(key, now_s) for key in suspects}
        for key, text in suspects.items():
            rule = key[0]
            if rule not in self._reported and self._has_lasted(rule, self._since_s[key], now_s):
                self._reported.add(rule)
                self._report(Violation(rule, f"{text}; {await describe_problems(self._client)}"))

    def _has_lasted(self, rule: str, since_s: float, now_s: float) -> bool:
        lasted_s = now_s - since_s
        limit_s = SWEEPS_MAX * self._pace.sweep_s
        match rule:
            case "stopped":
                return True
            case "no free slot":
                return lasted_s > self._pace.patience_s
            case "unlisted undo" | "unlisted lock":
                return lasted_s > OVERDUE_S + limit_s
            case "unexplained wait" if ledger.was_worker_killed(now_s - 2 * limit_s, now_s):
                return False  # The jobs of a killed worker count as running until its lease ends.
        return lasted_s > limit_s


def _broken_rule(why: Why) -> str:
    """Returns the rule that the job breaks if this answer does not change."""
    if why.status == "running":
        return "" if NAMED_WAIT.search(why.explanation) else "unexplained wait"
    if why.status != "pending":
        return ""
    gates = {each.gate for each in why.obstacles}
    if "stopped" in gates:
        return "stopped"
    if "no_slot" in gates:
        return "no free slot"  # Jobs that only wait must not fill the workers.
    return "" if gates else "unexplained wait"

"""Shows what deploying the local code would do to a cluster. Nothing is changed.

A node compares the manifest with the definitions and runs that it stores. Only the code can tell
whether the arguments of a job fit, and whether a durable function resumes, so that happens here.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING, Any

from msgspec import Raw, Struct
from msgspec.structs import replace

from ..application.attempts.exception_reports import exception_message
from ..application.manifest import manifest_of
from ..clients.durations import Duration
from ..clients.response_types import read
from ..wire.applications import (
    AffectedWorkView,
    DeployPlanView,
    FindingView,
    PlannedLaneView,
    VersionRequest,
)
from ..wire.base import Page
from ..wire.jobs import JobView
from ..wire.parsing.encoded_attributes import EXPLICIT_NULL, NO_PAYLOAD
from ..wire.parsing.stored_secret_references import MARK as SECRET_MARK
from ..wire.schedule_logical_time import SAMPLE_TIME
from .replay_check import replay_these

if TYPE_CHECKING:
    from ..application.app import Scheduler
    from ..application.tasks import Task
    from ..clients.client import Client

PAGE_JOBS = 500
PROBLEMS_PER_TASK_MAX = 5  # A message may quote a value, and then differs for each job.
OTHER_ARGUMENTS = "their arguments do not fit, for other reasons"
UNREADABLE = "the parameters have changed, and their arguments could not be read to check them"
NOUNS = {"jobs": "job", "function": "sleeping function", "run": "run"}
IDS_SHOWN_MAX = 5
STORED_MARK = b'"$stored"'


class _Job(Struct, frozen=True, gc=False):
    """The fields of a listed job that a plan needs."""

    job_id: str
    name: str
    queue: str
    payload: Raw = Raw(EXPLICIT_NULL)
    attempt: int = 0
    failures: int = 0
    max_retries: int = 0
    reason: str | None = None


async def plan_deploy(
    app: Scheduler,
    client: Client,
    *,
    release: str | None = None,
    queues: Sequence[str] = (),
    timeout: Duration = 30,
    on_progress: Callable[[int], None] = lambda jobs: None,
) -> DeployPlanView:
    """Returns the plan, whose `affected` lists all stored work that would suffer, and `unchecked`
    the functions whose outcome is unknown. `on_progress` gets the number of jobs that have been
    checked. Raises QuorateError if the cluster would refuse the version."""
    plan = await client.apps._plan(app.name, VersionRequest(manifest_of(app, release), [*queues]))
    lanes = {(each.queue, each.task): each for each in plan.lanes}
    sees_payloads = await _sees_payloads(client)
    found: dict[tuple[str, str, str], list[str]] = {}
    seen, functions = {*plan.following_job_ids}, list[JobView]()
    moving = {*plan.moving_job_ids}
    async for jobs in _unfinished_jobs(client, sorted({queue for queue, _ in lanes})):
        for job in jobs:
            if job.job_id in seen or (lane := lanes.get((job.queue, job.name))) is None:
                continue
            seen.add(job.job_id)
            task = app.tasks.get(job.name)
            lane_problem = None if job.job_id in moving else lane.problem
            if problem := lane_problem or _argument_problem(task, lane, job, sees_payloads):
                _note(found, job, problem)
            elif task is not None and _may_have_steps(task, job, sees_payloads):
                functions.append(_view(job))
        on_progress(len(seen) - len(plan.following_job_ids))
    changing: dict[tuple[str, str, str], list[str]] = {}
    if functions and not sees_payloads:
        problem = "this API key may not see payloads, so they could not be replayed"
        for each in functions:
            found.setdefault(("function", each.name, problem), []).append(each.job_id)
    else:
        for replay in await replay_these(app, client, functions, timeout):
            if replay.verdict != "resumes":
                group = changing if replay.verdict == "changes" else found
                group.setdefault(("function", replay.name, replay.detail), []).append(replay.job_id)
    affected = [*map(_with_finding, [*_views_of(found), *plan.affected])]
    unchecked = [*map(_with_finding, _views_of(changing))]
    return replace(
        plan,
        affected=affected,
        unchecked=unchecked,
        findings=[
            *(FindingView(each.finding, "error", _text(each)) for each in affected),
            *plan.findings,
            *(FindingView(each.finding, "unknown", _text(each)) for each in unchecked),
        ],
        lanes=[],
        following_job_ids=[],
        moving_job_ids=[],
    )


def _with_finding(work: AffectedWorkView) -> AffectedWorkView:
    is_misfit = work.kind == "jobs" and "their arguments" in work.problem
    return replace(work, finding=f"{'arguments' if is_misfit else work.kind}:{work.name}")


def _text(work: AffectedWorkView) -> str:
    if work.kind not in NOUNS:
        return f"{work.kind} {work.name} would not work as before: {work.problem}"
    count = len(work.ids)
    ids = ", ".join(work.ids[:IDS_SHOWN_MAX]) + ", ..." * (count > IDS_SHOWN_MAX)
    noun = NOUNS[work.kind] + "s" * (count != 1)
    return f"{count:,} {noun} of {work.name} ({ids}): {work.problem}"


def _views_of(found: dict[tuple[str, str, str], list[str]]) -> list[AffectedWorkView]:
    return [AffectedWorkView(*key, sorted(ids, key=int)) for key, ids in found.items()]


def _may_have_steps(task: Task[Any], job: _Job, sees_payloads: bool) -> bool:
    """The old code may have had a `ctx` parameter that the new code lacks. A key that cannot
    replay such a job can only tell whether it sleeps."""
    if not job.attempt:
        return False
    return sees_payloads or task.signature().context is not None or job.reason == "waiting"


async def _sees_payloads(client: Client) -> bool:
    access = (await client.transport.request("GET", "/v1/access")).json()
    return access.get("payloads") is not False


async def _unfinished_jobs(client: Client, queues: Sequence[str]) -> AsyncIterator[list[_Job]]:
    """Yields pages of jobs. Running jobs are listed twice, because a job may start or be handed
    back between two listings."""
    for queue in queues:
        for status in ("running", "pending", "running"):
            cursor: str | None = ""
            while cursor is not None:
                params = {
                    "queue": queue,
                    "status": status,
                    "limit": PAGE_JOBS,
                    "cursor": cursor or None,
                }
                answer = await client.transport.request("GET", "/v1/jobs", params=params)
                page = read(answer.body, Page[_Job])
                cursor = page.next_cursor
                yield page.items


def _argument_problem(
    task: Task[Any] | None, lane: PlannedLaneView, job: _Job, sees_payloads: bool
) -> str:
    """Binds a job's payload as a worker would, and returns why that fails, or ""."""
    payload = bytes(job.payload)
    if task is None:
        return ""
    if not sees_payloads or SECRET_MARK in payload or STORED_MARK in payload:
        return UNREADABLE if lane.may_not_fit else ""
    problem = ""
    # A list shows a missing payload as null.
    for text in (
        (NO_PAYLOAD, payload) if payload == EXPLICIT_NULL else (SAMPLE_TIME.filled(payload),)
    ):
        try:
            task.signature().bind(text)
        except Exception as error:  # A user's validator may raise anything.
            problem = f"their arguments do not fit: {exception_message(error)}"
        else:
            return ""
    return problem


def _note(found: dict[tuple[str, str, str], list[str]], job: _Job, problem: str) -> None:
    key = "jobs", job.name, problem
    if key not in found and sum(name == job.name for _, name, _ in found) >= PROBLEMS_PER_TASK_MAX:
        key = "jobs", job.name, OTHER_ARGUMENTS
    found.setdefault(key, []).append(job.job_id)


def _view(job: _Job) -> JobView:
    return JobView(
        job.job_id, name=job.name, queue=job.queue, attempt=job.attempt, failures=job.failures,
        max_retries=job.max_retries,
    )  # fmt: skip

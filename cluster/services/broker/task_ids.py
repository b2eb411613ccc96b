"""Lets a request name a job by the id of its Celery task."""

from collections.abc import Iterable

from cluster.actors.node_parts import NodeParts
from cluster.machine.views import JobFilter
from cluster.services.base.errors import ProblemError
from cluster.services.base.job_ids import job_id_of
from cluster.services.jobs.description_and_metadata import build_notes_search
from cluster.services.jobs.lookup_and_listing import list_jobs_page
from quorate.wire.broker import TASK_ID

TASK_IDS_MAX = 100  # per request, because each is a search
PREFIX = "task:"  # It marks a task's id that would otherwise be read as a job's id.


async def jobs_of_tasks(node: NodeParts, ids: Iterable[str | int]) -> dict[str, int]:
    """Returns the newest visible job for each of these ids that is a task's and not a job's."""
    task_ids = [str(each) for each in dict.fromkeys(ids) if job_id_of(each) is None]
    if len(task_ids) > TASK_IDS_MAX:
        raise ProblemError(
            "validation",
            f"more than {TASK_IDS_MAX} of the ids are not those of jobs: send at most "
            f"{TASK_IDS_MAX} ids of Celery tasks in one request",
            pointer="/ids",
        )
    found = {}
    for task_id in task_ids:
        job_filter = JobFilter(
            notes=build_notes_search({TASK_ID: task_id.removeprefix(PREFIX)}, None)
        )
        jobs, _ = await list_jobs_page(node, job_filter, 0, 1)
        if jobs:
            found[task_id] = jobs[0].id
    return found

"""Lists the overdue jobs, with one entry for each queue and task."""

from collections.abc import Iterable
from functools import partial

from cluster.actors.alerts.overdue_attempts import OverdueTask
from cluster.services.problems.finding import Finding, Findings, pending_jobs, stored
from cluster.services.why.withheld_workers import worker_label


def overdue_jobs(tasks: Iterable[OverdueTask] | None) -> Findings:
    for each in tasks or ():
        yield Finding(
            "jobs_overdue",
            (each.queue, each.task),
            each.task,
            {"detail": partial(each.text, worker_label), "queue": stored(each.queue)},
            link=pending_jobs(each.queue, each.task) | {"status": "running"},
            since_ms=each.since_ms,
            queues=(each.queue,),
        )

"""The internal jobs that advance a Celery canvas: they start the body of a chord and call errbacks.
They send no signals.

`celery.chord_unlock` depends on the unfinished jobs of a chord's header, so it occupies no worker
while it waits. When it runs, the header may have grown: a chain has sent its next step, or a task
has replaced itself. It then submits another `celery.chord_unlock` for the new jobs. Once the header
has ended, it sends the body, or fails with ChordError.

`celery.on_failure` is submitted by the cluster when a job that has errbacks or further steps ends
without completing. It stores the failure for the steps that will not run, and calls the errbacks.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import msgspec

from ...clients.response_types import EndedJob, JobView
from ...errors import QuorateError, RetryLater
from ...wire import decoders
from . import canvas_to_steps as plans
from . import signals, states, task_revoked_signal
from . import states_beyond_job_status as records
from . import task_ids as ids
from .canvas import Signature, listed, signature
from .canvas_submission import WorkerSender, is_temporary
from .exceptions import ChordError, OperationalError
from .request import ACCUMULATE, CHORD_UNLOCK, ON_FAILURE, STATE, Member, Message, Request
from .serialization import decode
from .states_beyond_job_status import State, Store
from .task_contracts import call_by_name

if TYPE_CHECKING:
    from .app import Celery
    from .app.task import Task

logger = logging.getLogger("quorate.celery")

INTERNAL = frozenset({CHORD_UNLOCK, ON_FAILURE, STATE})
# Larger results of a header are not copied into the body's payload. The body reads them itself.
INLINE_BYTES_MAX = 64 * 1024
RESULTS_OF = "celery.results_of_chord"
PAGE = 500


def register(app: Celery, base: type[Task]) -> None:
    """Registers the tasks that every worker offers. `execution.work` passes the internal ones to
    `run`."""

    def internal() -> None:
        """Moves a canvas on."""

    def accumulate(results: list[Any]) -> list[Any]:
        """Returns the results of a group."""
        return results

    app.task(name=ACCUMULATE, base=base)(accumulate)
    for name in sorted(INTERNAL):
        app.task(name=name, base=base, acks_late=True, reject_on_worker_lost=True)(internal)


@contextmanager
def waiting_for_cluster() -> Iterator[None]:
    """Postpones the job if the cluster cannot answer right now."""
    try:
        yield
    except (QuorateError, OperationalError) as error:
        if not is_temporary(error):
            raise
        raise RetryLater(1, str(error)) from error


def run(name: str, sender: WorkerSender) -> None:
    with waiting_for_cluster():
        if name == CHORD_UNLOCK:
            _unlock(sender)
        elif name == ON_FAILURE:
            _on_failure(sender)


# -- chords ----------------------------------------------------------------------------------------


async def _unfinished_job_ids(store: Store, chord: str) -> list[str]:
    """Returns some of the header's unfinished jobs, oldest first. This is cheaper than listing all
    jobs."""
    jobs: list[JobView] = []
    for status in ("pending", "running"):
        page = await store.client.jobs.list(tag=ids.chord_tag(chord), status=status, limit=PAGE)
        jobs += page.items
    return sorted({job.job_id for job in jobs}, key=int)


async def _header_jobs(store: Store, chord: str) -> list[JobView]:
    """Returns all jobs of a header, newest first. A job submits its successor before it ends, so
    the list is complete if all its jobs have ended and no newer job has appeared meanwhile."""
    jobs, tag = store.client.jobs, ids.chord_tag(chord)
    while True:
        header_jobs = [job async for job in jobs.iterate(tag=tag, limit=PAGE)]
        if not header_jobs or not all(job.finished for job in header_jobs):
            return header_jobs
        newest = (await jobs.list(tag=tag, limit=1)).items
        if newest and newest[0].job_id == header_jobs[0].job_id:
            return header_jobs


async def _outcomes(store: Store, jobs: list[JobView]) -> dict[int, tuple[str, State | None]]:
    """Returns the task id and the final state of each member, in the order of the results. The
    state is None if the member has ended without a result: it raised Ignore or stopped its
    chain."""
    outcomes: dict[int, tuple[str, State | None]] = {}
    for job in jobs:
        message = await store.message_in(job)
        member = message.canvas.member
        is_void = job.status == "skipped" and (message.is_continuation or job.name == CHORD_UNLOCK)
        if member is None or member.index in outcomes or is_void:
            continue
        state: State | None
        if job.status == "completed":
            output = await store.client.large_outputs.load(job.output, is_needed=True)
            state = records.state_in_output(output)
            if state is None and not message.canvas.chain:
                state = {"state": states.SUCCESS, "meta": output}
            elif state is not None and state["state"] != states.REVOKED:
                state = None
        else:
            state = await store.failure_of(job)
        outcomes[member.index] = ids.task_id_of(message, job.job_id), state
    return dict(sorted(outcomes.items(), key=lambda item: (item[0] < 0, abs(item[0]))))


def _unlock(sender: WorkerSender) -> None:
    message, store = sender.message, sender.store
    header = message.canvas.joins
    assert header is not None
    unfinished = store.run(_unfinished_job_ids(store, header.chord))
    jobs = [] if unfinished else store.run(_header_jobs(store, header.chord))
    if unfinished := unfinished or [job.job_id for job in reversed(jobs) if not job.finished]:
        sender.add_unlock(message, unfinished)
        return
    outcomes = store.run(_outcomes(store, jobs))
    if ids_without_result := [task_id for task_id, state in outcomes.values() if state is None]:
        logger.warning(
            "The body of a chord is not called, because task %s of its header raised Ignore or "
            "stopped its chain.",
            ids_without_result[0],
        )
        return
    try:
        results = _results(header, outcomes)
    except ChordError as error:
        records.log_state(sender.context, states.FAILURE, error)
        raise
    value: Any = decode(results)
    if len(msgspec.json.encode(results)) > INLINE_BYTES_MAX:
        value = {RESULTS_OF: [header.chord, header.index]}
    body = plans.restored(decode(message.canvas.chain), sender.app)
    lineage = {"parent_id": message.parent_id, "root_id": message.root_id}
    sender.call(body, value, lineage, message.canvas.member)


def _results(header: Member, outcomes: dict[int, tuple[str, State | None]]) -> list[Any]:
    """Returns the encoded results of all members. Raises ChordError for the first member that
    failed."""
    results = []
    for task_id, state in outcomes.values():
        assert state is not None
        if state["state"] != states.SUCCESS:
            cause = records.value_in(state)
            error = ChordError(f"Dependency {task_id} raised {cause!r}"[:1000])
            raise error from (cause.__cause__ if isinstance(cause, ChordError) else cause)
        results.append(state["meta"])
    if missing := sorted(set(range(header.index)) - outcomes.keys()):
        raise ChordError(
            f"The result of task number {missing[0]} in the chord's header is not available. Its "
            "job was purged, is older than the cluster's history, was lost in a restore from a "
            "backup without history, or is hidden from this worker's API key. Send the chord "
            "again."
        )
    return results


def with_chord_results(app: Celery, args: list[Any]) -> list[Any]:
    """Returns the arguments of a chord's body, with the header's results filled in.

    If the results are large, `_unlock` passes a reference instead, and this function resolves it.
    """
    if not (args and isinstance(args[0], dict) and args[0].keys() == {RESULTS_OF}):
        return args
    header, store = Member(*args[0][RESULTS_OF]), Store(app)
    with waiting_for_cluster():
        outcomes = store.run(_outcomes(store, store.run(_header_jobs(store, header.chord))))
    return [decode(_results(header, outcomes)), *args[1:]]


# -- failures --------------------------------------------------------------------------------------


def _on_failure(sender: WorkerSender) -> None:
    store, app, ended_job = sender.store, sender.app, decoders.convert(sender.message.job, EndedJob)
    job = store.run(store.client.jobs.get(ended_job.id))
    if not job.finished or job.status == "completed":  # Somebody has replayed the job already.
        return
    message = store.run(store.message_in(job))
    sender.continue_from(message)
    store = sender.store
    if job.status == "skipped" and (header := message.canvas.joins):
        _after_skipped_unlock(sender, header)
        return
    if job.status == "skipped" and message.is_continuation:
        return  # The job that sent this one has failed, and that failure is handled.
    state = store.run(store.failure_of(job))
    end_chain(sender, message, state)
    if state["state"] != states.FAILURE:
        # This job has taken the place of the follow-up job that would send the signal.
        if signals.task_revoked.receivers and job.name not in INTERNAL:
            task_revoked_signal.announce(app, ended_job)
        return
    error = records.value_in(state)
    if message.canvas.joins is None:
        task_id = ids.task_id_of(message, job.job_id)
        failed = Signature(job.name, decode(message.args), decode(message.kwargs), task_id=task_id)
        tasks = [failed.set(link_error=decode(message.canvas.errbacks))]
    else:
        tasks = [*plans.bodies_in(plans.restored(decode(message.canvas.chain), app))]
    for task in tasks:
        request = Request(
            id=task.id, task=task.task, args=list(task.args), kwargs=task.kwargs,
            root_id=message.root_id or task.id, parent_id=message.parent_id, group=message.group,
            headers=decode(message.headers) or None, hostname=job.worker_id, called_directly=False,
            delivery_info={"exchange": "", "routing_key": message.queue},
        )  # fmt: skip
        lineage = {"parent_id": request.id, "root_id": request.root_id}
        for each in listed(task.options.get("link_error")):
            errback = signature(each, app=app)
            if not call_with_details(errback, request, error, state.get("traceback")):
                sender.call(plans.plan_of(errback), request.id, lineage)


def _after_skipped_unlock(sender: WorkerSender, header: Member) -> None:
    """Handles the failure of a job in a chord's header. The chord fails only when all the others
    have ended too."""
    store, message = sender.store, sender.message
    unfinished = store.run(_unfinished_job_ids(store, header.chord))
    if message.is_continuation and not unfinished:
        jobs = store.run(_header_jobs(store, header.chord))
        if jobs and all(job.status == "skipped" for job in jobs):
            return  # The header never started, because the job that sent it has failed.
    # Waiting for the newest job alone avoids a new round for every further failure.
    sender.add_unlock(message, unfinished[-1:])


def call_with_details(
    errback: Signature, request: Request, error: BaseException, traceback: str | None
) -> bool:
    """Calls an errback directly if it takes the request, the exception and the traceback, as in
    Celery. Returns False for any other errback, which has to be sent with the task id."""
    task = errback.app.tasks.get(errback.task)
    if task is None or errback.immutable:
        return False
    if not task.takes_failure_details(errback.args, errback.kwargs):
        return False
    try:
        args = [request, error, traceback, *errback.args]
        call_by_name(task, errback.contract or "", args, errback.kwargs)
    except Exception:
        logger.exception("The errback %s raised an exception.", errback.task)
    return True


def end_chain(sender: WorkerSender, message: Message, state: State) -> None:
    """Stores this state for all later steps of the message's chain, because they will not run."""
    remaining_steps = plans.restored(decode(message.canvas.chain), sender.app)
    if task_ids := [task.id for task in plans.tasks_in(remaining_steps)]:
        with waiting_for_cluster():
            sender.store.run(sender.store.write(task_ids, state))

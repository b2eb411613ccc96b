"""Sends tasks and canvases to the cluster.

As in Celery, only the first step of a plan is submitted. Its message carries the remaining steps,
and the worker that has run the task submits the next one. A task can therefore stop its chain,
replace itself or add to its chord. Two kinds of internal jobs, which are in
`internal_canvas_jobs.py`, do what no task can: `celery.chord_unlock` waits for the header of a
chord, and `celery.on_failure` handles a task that did not complete.

A job that a worker submits depends on the job that the worker is running, and has a unique key. So
the next step starts only once the previous one is stored as completed, and it is submitted once
even if the previous job runs twice.
"""

from __future__ import annotations

import time
import uuid as uuids
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import TYPE_CHECKING, Any

from ...clients.job_request_builder import JobRequest
from ...errors import BatchRefused, QuorateError
from ...wire.parsing.size_limits import DEPENDENCIES_MAX
from ..outbox.submit_to_outbox import submit_sync
from . import canvas_to_steps as plans
from . import states
from . import task_ids as ids
from .canvas import LINKS, Signature, chain, chord, group, listed, signature
from .canvas_to_steps import Plan
from .exceptions import OperationalError
from .job_request_builder import after_publish, internal_options, job_of, options_of, request_of
from .request import (
    ACCUMULATE,
    CHORD_UNLOCK,
    ON_FAILURE,
    PROTOCOL,
    Canvas,
    Member,
    Message,
    Request,
    current,
)
from .result import AsyncResult, GroupResult
from .send_task_override import add_headers
from .serialization import decode
from .states_beyond_job_status import Store
from .utils import uuid

if TYPE_CHECKING:
    from ...application.context import Context
    from .app import Celery

ADDED = -1  # The index of a member that `add_to_chord` has added.
SENDS_MAX = 100_000  # The range of sequence numbers for one run of a task.
SLOW_SECONDS = 0.2  # Tasks from a generator are not held back for longer to fill a batch.
RESEND_SECONDS = 90.0  # Longer than the minute after which a submission quota is renewed.
MARGIN_SECONDS = 2.0  # Resending stops this long before the time limit.


def send(node: Signature, *, has_headers: bool = False) -> Any:
    """Sends a task or a canvas and returns its result. `has_headers` means that the task comes from
    `send_task`, where an override has already added its headers."""
    app = node.app
    if isinstance(node, group) and (links := listed(node.options.pop("link", None))):
        result = send(chord(node, group(links), app=app))  # The callbacks get all results.
        return result.parent
    if node.kind is None and not any(node.options.get(name) for name in LINKS):
        plan = [node]
        add_headers(app, plan, only_links=has_headers)
    else:
        plan = plans.plan_of(node)
        is_lazy = bool(plan) and plans.is_lazy(plan[0])
        _check(app, plan[1:] if is_lazy else plan, is_part=is_lazy)
        add_headers(app, plan[1:] if is_lazy else plan, only_links=has_headers)
    lineage: dict[str, Any] = {}
    if (running := current()) is not None and running[1].id is not None:
        lineage = {"parent_id": running[1].id, "root_id": running[1].root_id}
    result = Sender(app).send(plan, lineage)
    if isinstance(node, group) and len(result) == 1 and isinstance(result[0], GroupResult):
        return result[0]
    return result


def _check(app: Celery, plan: Plan, *, is_part: bool = False) -> None:
    """Validates the options of every task in the plan before anything is sent, including later
    steps and callbacks.
    """
    is_single_step = _is_single_step(plan) and not is_part
    for task in plans.tasks_in(plan):
        options = options_of(app, task)
        links = [each for name in LINKS for each in listed(options.get(name))]
        for name in ("outbox", "key"):
            if options.get(name) is not None and (links or not is_single_step):
                raise TypeError(
                    f"task {task.task}: {name}= is not supported in a chain or chord or with "
                    "callbacks. Pass the option to a single task, and let that task send the "
                    "chain, chord or callbacks."
                )
        for each in links:
            _check(app, plans.plan_of(signature(each)))


def _is_single_step(plan: Plan) -> bool:
    """Returns whether the plan is one task or a group of single tasks, which is submitted at
    once."""
    if len(plan) != 1:
        return False
    return not isinstance(plan[0], group) or not any(isinstance(each, chain) for each in plan[0])


class Sender:
    """Collects the jobs that start a plan, and submits them in as few requests as possible."""

    tenant_prefix = ""

    def __init__(self, app: Celery) -> None:
        self.app = app
        self._batch: list[tuple[JobRequest, Message]] = []
        self._outbox: Any = None
        self._new_ids: set[str] = set()  # Nobody can have revoked these yet.
        self._sent: list[tuple[AsyncResult, str | None]] = []  # Results and their job ids.

    @property
    def store(self) -> Store:
        return Store(self.app)

    def send(self, plan: Plan, lineage: dict[str, Any], member: Member | None = None) -> Any:
        """Submits the plan's first step, and returns the result object of its last step.

        `lineage` has options for the first tasks. `member` is the position in a chord's header that
        receives the plan's result.
        """
        start = len(self._sent)
        is_single_step = _is_single_step(plan) and member is None
        if is_single_step and isinstance(plan[0], group) and plan[0].id is None:
            plan[0].set(task_id=uuid())
        elif not is_single_step:
            self._assign_ids(plan)
        self._add(plan, lineage, member)
        self._flush()
        results = [result for result, _ in self._sent[start:]]
        if not is_single_step:
            return plans.result_of(plan, self.app, {result.id: result for result in results})
        if isinstance(plan[0], group):
            return GroupResult(plan[0].id, results, app=self.app)
        return results[0]

    def _assign_ids(self, plan: Plan) -> None:
        self._new_ids.update(plans.assign_ids(plan))

    def _add(self, plan: Plan, lineage: dict[str, Any], member: Member | None) -> None:
        if not plan:
            return
        step, *rest = plan
        if not isinstance(step, group):
            self._add_task(step, rest, lineage, member)
        elif rest or member is not None:
            self._add_chord(step, rest, lineage, member)
        else:
            for index, each in enumerate(step.tasks):
                group_position = {"group_id": step.id, "group_index": index}
                self._add(plans.steps_of(each), lineage | group_position, None)

    def _add_task(
        self, task: Signature, rest: Plan, lineage: dict[str, Any], member: Member | None
    ) -> None:
        if rest and "group_id" in lineage:  # The last task of a chain stands for it in a group.
            lineage = dict(lineage)
            group_position = {name: lineage.pop(name) for name in ("group_id", "group_index")}
            if not isinstance(rest[-1], group):
                rest[-1].set(**group_position)
        task = task.clone(**{**lineage, **task.options})
        message = self._new_message()
        if rest or member is not None:
            message.before = Canvas([*map(plans.stored, rest)], member=member)
        if task.id is not None and task.id not in self._new_ids:
            message.may_be_revoked = True
            self._claim_task_id(task.task, str(task.id))
        if task.options.get("outbox") is not None and self.store.client.has_outbox:
            self._outbox = task.options["outbox"]
        self._batch.append((request_of(self.app, task, message, self.tenant_prefix), message))

    def _new_message(self) -> Message:
        return Message()

    def _claim_task_id(self, name: str, task_id: str) -> None:
        """Validates and claims a task id that the caller chose.

        If the task id contains the id of an earlier job, a state record is stored, so that lookups
        find the new job.
        """
        if task_id.isdecimal():
            raise ValueError(
                f"task {name}: a task_id that has only digits is not supported, because it could "
                f"be the id of another job. Add a prefix, such as 'order-{task_id}'."
            )
        if ids.job_id_in(task_id) is not None:
            store = self.store
            store.run(store.write([task_id], {"state": states.PENDING}, key_days=30))

    def _add_chord(
        self, header: group, body: Plan, lineage: dict[str, Any], member: Member | None
    ) -> None:
        token, start, flushed_at = self._chord_token(), len(self._sent), time.monotonic()
        is_lazy, size, queue, last_task_id = plans.is_lazy(header), 0, None, None
        for size, each in enumerate(header.tasks, 1):
            steps = plans.steps_of(each)
            if is_lazy:
                _check(self.app, steps, is_part=True)
                add_headers(self.app, steps)
                self._assign_ids(steps)
            group_position = {"group_id": header.id, "group_index": size - 1}
            self._add(steps, lineage | group_position, Member(token, size - 1))
            queue, last_task_id = queue or self._queue_of(steps), steps[-1].id
            if is_lazy and time.monotonic() - flushed_at > SLOW_SECONDS:
                self._flush()
                flushed_at = time.monotonic()
        queue = queue or self._queue_of(body)
        body = body or [accumulate(queue)]
        if "group_id" in lineage and not isinstance(body[-1], group):  # The chord is in a group.
            body[-1].set(group_id=lineage["group_id"], group_index=lineage["group_index"])
        if not isinstance(body[0], group) and body[0].options.get("group_id") is None:
            body[0].set(group_id=header.id)
        if size == 0:
            self._add(plans.called(body, ([],), {}, {}), lineage, member)
            return
        message = self._new_message()
        message.protocol, message.queue, message.parent_id = PROTOCOL, queue, last_task_id
        message.root_id = lineage.get("root_id") or next(plans.tasks_in([header, *body])).id
        message.before = Canvas(
            [*map(plans.stored, body)], member=member, joins=Member(token, size)
        )
        self._flush()
        job_ids = [job_id for _, job_id in self._sent[start:] if job_id]
        try:
            self.add_unlock(message, job_ids)
        except QuorateError as error:
            if not self._will_resend(error):  # The header must not go on without its body.
                self.store.run(self.store.client.jobs.cancel_many(job_ids))
            raise

    def _will_resend(self, error: Exception) -> bool:
        """Returns whether the same jobs will be submitted again after this error."""
        return False

    def add_unlock(self, message: Message, job_ids: list[str]) -> None:
        """Submits a `celery.chord_unlock` job, which checks a chord's header after
        `job_ids` end.
        """
        options = internal_options(message.queue or "")
        options["depends_on"] = job_ids[-DEPENDENCIES_MAX + 1 :] or None
        self._batch.append((job_of(CHORD_UNLOCK, message, options, self.tenant_prefix), message))
        self._flush()

    def _queue_of(self, plan: Plan) -> str:
        """Returns the queue for an internal job. Internal jobs go to the queue of a task, because a
        worker is sure to serve that one."""
        first = next(plans.tasks_in(plan), Signature(ACCUMULATE))
        return str(options_of(self.app, first)["queue"])

    def _chord_token(self) -> str:
        return uuid()

    def _flush(self) -> None:
        batch, self._batch = self._batch, []
        handles = self._submit([request for request, _ in batch]) if batch else []
        for (request, message), handle in zip(batch, handles, strict=True):
            if request.name == CHORD_UNLOCK:
                continue
            job_id = None if self._outbox is not None else handle.id
            stored_message = message
            if job_id is not None and not handle.is_new:  # Another job has the unique key.
                store = self.store
                stored_message = store.run(
                    store.message_in(store.run(store.client.jobs.get(job_id)))
                )
            task_id = ids.task_id_of(stored_message, job_id or "")
            ignored = self.app.ignores(request.name, message) and not message.canvas.member
            result = AsyncResult(task_id, app=self.app, job_id=job_id, ignored=ignored)
            self._sent.append((result, job_id))
            after_publish(request.name, message, task_id)

    def _submit(self, requests: list[JobRequest]) -> list[Any]:
        if self._outbox is not None:
            return [*submit_sync(requests, self._outbox)]
        store = self.store
        if len(requests) == 1:
            return [store.run(store.client.submit_request(requests[0]))]
        return store.run(store.client.submit_many(requests))


def accumulate(queue: str) -> Signature:
    """Returns the signature of an internal task that collects a group's results into one result. It
    is used where exactly one result is needed.
    """
    return Signature(ACCUMULATE, queue=queue, task_id=uuid(), ignore_result=False)


class WorkerSender(Sender):
    """The `Sender` for a running job. It submits the job's next step, callbacks, replacement or
    retry.
    """

    def __init__(self, app: Celery, context: Context, message: Message) -> None:
        super().__init__(app)
        self.context = context
        self._key_counter = count()
        self._series: tuple[str, defaultdict[str, Iterator[int]]] | None = None
        self._retries_submission = True
        self._continues_job = True
        self._retry_error: dict[str, Any] | None = None
        self.continue_from(message)

    def begin_run(self, retries: int) -> None:
        """Starts the numbering of unique keys for this retry. Each retry may add to a chord, so it
        needs new unique keys. A redelivery reuses them."""
        self._key_counter = count(retries * SENDS_MAX)

    @contextmanager
    def _once_per_job(self, series: str) -> Iterator[None]:
        """Gives the jobs sent in this block the same unique keys in every attempt and retry."""
        self._series = series, defaultdict(count)
        try:
            yield
        finally:
            self._series = None

    def _next_number(self, task_name: str) -> str:
        if self._series is None:
            return str(next(self._key_counter))
        series, counters = self._series
        return f"{series}-{next(counters[task_name])}"

    def continue_from(self, message: Message) -> None:
        """Adopts the job's message and tenant prefix. A worker whose key has no tenant sees the
        queue `mail` of tenant `red` as `red.mail`. It has to keep the following steps in that
        tenant."""
        self.message, queue = message, self.context.queue
        is_prefixed = message.queue is not None and queue.endswith(f".{message.queue}")
        self.tenant_prefix = queue.removesuffix(message.queue or "") if is_prefixed else ""

    @property
    def store(self) -> Store:
        return Store(self.app, self.context.queue, self.tenant_prefix)

    def send_successors(self, request: Request, value: Any, *, waits: bool = True) -> None:
        """Sends the callbacks and the next step. The task may have changed both in its request.
        Without `waits`, a temporary error is raised at once, and the caller has to call again."""
        lineage = {"parent_id": request.id, "root_id": request.root_id}
        self._retries_submission = waits
        try:
            for index, callback in enumerate(listed(request.callbacks)):
                with self._once_per_job(f"link{index}"):
                    self.call(plans.plan_of(signature(callback, app=self.app)), value, lineage)
            if request.chain:
                plan = plans.restored(reversed(request.chain), self.app)
                with self._once_per_job("next"):
                    self.call(plan, value, lineage, self.message.canvas.member)
        finally:
            self._retries_submission = True

    def _was_sent(self, series: str, plan: Plan, member: Member | None = None) -> bool:
        """Returns whether `send_successors` has submitted this plan in an earlier attempt of the
        job."""
        if self.context.attempt == 1 or (first_task := next(plans.tasks_in(plan), None)) is None:
            return False
        is_chord = isinstance(plan[0], group) and len(plan[0]) and (plan[1:] or member)
        store = self.store
        list_call = store.client.jobs.list(
            name=CHORD_UNLOCK if is_chord else first_task.task,  # A chord's last job completes it.
            queue=self.tenant_prefix + self._queue_of(plan),
            key=f"after-{self.context.job_id}-{series}-0",
        )
        return bool(store.run(list_call).items)

    def call(
        self, plan: Plan, value: Any, lineage: dict[str, Any], member: Member | None = None
    ) -> None:
        self.send(plans.called(plan, (value,), {}, {}), lineage, member)

    def replace(self, request: Request, sig: Signature) -> None:
        plan = plans.plan_of(sig)
        _check(self.app, plan, is_part=True)
        add_headers(self.app, plan)
        if not plan or isinstance(plan[-1], group):
            plan.append(accumulate(self.message.queue or self.context.queue))
            if len(plan) == 1:
                plan[0].args = ([],)
        for task in plans.tasks_in(plan):
            task.set(replaced_task_nesting=request.replaced_task_nesting + 1)
        self._hand_over(request, plan, request.id)

    def retry(self, request: Request, sig: Signature, error: dict[str, Any]) -> None:
        """Submits a new job that retries the task. Options that `sig` does not set keep their
        values.
        """
        self._retry_error = error
        self._hand_over(request, [self._with_inherited_options(request, sig)], request.parent_id)

    def retry_separately(self, request: Request, sig: Signature) -> None:
        """Submits a retry as a task of its own, which runs however this job ends."""
        lineage = {"parent_id": request.id, "root_id": request.root_id}
        self._continues_job = False
        try:
            self.send([self._with_inherited_options(request, sig)], lineage)
        finally:
            self._continues_job = True

    def _with_inherited_options(self, request: Request, sig: Signature) -> Signature:
        message = self.message
        inherited_options = {
            "queue": message.queue or self.context.queue,
            "headers": request.headers,
            **{name: getattr(message, name) for name in _KEPT_IN_RETRY},
            **decode(message.properties),
            **decode(message.job_options),
        }
        return sig.clone(**{**inherited_options, **sig.options})

    def _hand_over(self, request: Request, plan: Plan, parent_id: str | None) -> None:
        """Passes this task's id, callbacks and position on to the last task of the plan."""
        plan[-1].set(task_id=request.id, group_id=request.group, group_index=request.group_index)
        # An earlier attempt may have returned and sent its successors before its process died.
        callbacks = [
            each
            for index, each in enumerate(listed(request.callbacks))
            if not self._was_sent(f"link{index}", plans.plan_of(signature(each, app=self.app)))
        ]
        plans.add_links(plan, callbacks, listed(request.errbacks))
        rest = plans.restored(reversed(request.chain or []), self.app)
        member = self.message.canvas.member
        if self._was_sent("next", rest, member):
            rest, member = [], None
        with self._once_per_job("instead"):
            self.send(plan + rest, {"parent_id": parent_id, "root_id": request.root_id}, member)
        request.is_replaced = True

    def add_to_chord(self, request: Request, sig: Signature) -> Any:
        member = self.message.canvas.member
        assert member is not None
        plan = plans.plan_of(sig)
        _check(self.app, plan, is_part=True)
        add_headers(self.app, plan)
        # Each added member needs an index of its own, which this job's id and a counter provide.
        index = ADDED - self.context.job_number * SENDS_MAX**2 - next(self._key_counter)
        lineage = {"parent_id": request.id, "root_id": request.root_id}
        return self.send(plan, lineage, Member(member.chord, index))

    def _new_message(self) -> Message:
        return Message(is_continuation=self._continues_job, retry_error=self._retry_error)

    def _claim_task_id(self, name: str, task_id: str) -> None:
        """Skips the check of a task id. Either the first sender has already checked the id, or the
        id belongs to a task that was replaced.
        """

    def _chord_token(self) -> str:
        """Returns a chord token that is the same in every attempt of the job, so that a later
        attempt refers to the same chord.
        """
        seed = self.message.id or self.message.nonce or self.message.root_id
        text = f"{seed} {self.context.job_id} {self._next_number('')}"
        return str(uuids.uuid5(uuids.NAMESPACE_OID, text))

    def _will_resend(self, error: Exception) -> bool:
        return is_temporary(error) and (
            not self._retries_submission or self.context.name in _INTERNAL_SENDERS
        )

    def _submit(self, requests: list[JobRequest]) -> list[Any]:
        """Submits jobs that depend on the current job.

        The task has done its work by now, so the submission is retried for a while during an outage
        or while a quota is used up.
        """
        job_id = self.context.job_id
        for request in requests if self._continues_job else ():
            request.depends_on = [*(request.depends_on or ()), job_id]
            if request.unique_key is None:
                request.unique_key = f"after-{job_id}-{self._next_number(request.name)}"
                request.unique_ttl_seconds = 1
        deadline = time.monotonic() + RESEND_SECONDS
        if self.context.stop_at:
            deadline = min(deadline, self.context.stop_at - MARGIN_SECONDS)
        while True:
            try:
                return super()._submit(requests)
            except (QuorateError, OperationalError) as error:
                if (
                    not (self._retries_submission and is_temporary(error))
                    or time.monotonic() > deadline
                ):
                    raise
            time.sleep(1)


_INTERNAL_SENDERS = (CHORD_UNLOCK, ON_FAILURE)  # After a temporary error they run again.
_KEPT_IN_RETRY = (
    *("priority", "expires", "time_limit", "soft_time_limit", "ignore_result"),
    "replaced_task_nesting",
)


def is_temporary(error: Exception) -> bool:
    if isinstance(error, BatchRefused):
        return all(map(is_temporary, error.errors.values()))
    return isinstance(error, OperationalError) or getattr(error, "status", None) == 429

"""Replays the log entries that a failover discarded (the tail), and notes what they created."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import astuple

from cluster.machine.apply import apply
from cluster.machine.base.command_results import (
    EventAlreadyDelivered,
    PerJobCodes,
    Rejected,
    Result,
    ScheduleFired,
    Submitted,
    SubmittedEach,
)
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.commands import Batch, decode_command
from cluster.machine.effects import Effects, Finished
from cluster.machine.reducers.imports.decisions import key_owner
from cluster.machine.reducers.tenants.views import is_tenant
from cluster.machine.state import State
from cluster.machine.stored.audit.commands import Signed
from cluster.machine.stored.durable.commands import AdvanceFunctions, AnswerQuestion, Call, Save
from cluster.machine.stored.durable.rows import COMPLETED, Function
from cluster.machine.stored.durable.tables.child_calls import CALLS
from cluster.machine.stored.durable.tables.functions import PastEvents
from cluster.machine.stored.hooks.commands import PublishEvent, SendEvent
from cluster.machine.stored.imports.commands import (
    Imported,
    ImportLost,
    ImportSignals,
    LostAnswer,
    LostEvent,
    Origin,
    Signal,
    StoredJob,
    StoredMessage,
)
from cluster.machine.stored.jobs.commands import SUPERSEDING_POLICIES
from cluster.machine.stored.jobs.rows import ON_CONFLICT_AFTER, ON_CONFLICT_REPLACE, JobGroup
from cluster.machine.stored.jobs.tables.keys import KeyRecord
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.tenants.tables import NO_TENANT
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import Workflow
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.machine.tables import Job
from cluster.recovery.command_kinds import RECOVERED, ROUTINE
from cluster.services.jobs.submission import submitted_ids


class Creation(Struct, gc=False):
    """How a job or workflow of the tail was created. See `Origin` and `StoredJob`."""

    request_key: str = ""
    position: int = 0
    parent_id: int = 0
    on_conflict: int = 0
    deferred_ms: int = 0
    is_recipient: bool = False
    other_keys: list[str] = []


class _Cause(Struct):
    id: str  # empty for a step that a user has marked as done


class Tail:
    """What the discarded entries did to `state`.

    `lost` has the jobs and workflows that only an import can bring back: those that a user created,
    and those that the cluster created for them. `recreated` has the other new jobs. The new primary
    has their schedule, workflow or parent, and creates them itself.
    """

    def __init__(self, state: State) -> None:
        self.state = state
        self.entries = self.first_ms = 0
        self.first_id, self.last_event_number = (
            state.next_job_id,
            state.tables[PastEvents].last_number,
        )
        self._schedules = {*state.tables.schedules}
        # The submissions that later ones overwrite, by unique key: see `StoredJob.overwritten`.
        self.submissions = defaultdict[str, list[tuple[str, int]]](list)
        self.lost: dict[int, Creation] = {}
        self.recreated: set[int] = set()
        self.recreators: set[int] = set()  # the jobs and workflows for which those were created
        self.workflows: dict[int, Workflow] = {}
        self.messages: list[StoredMessage] = []
        self.signals: list[Signal] = []
        self.requests: dict[str, KeyRecord] = {}
        self.finished: dict[int, Finished] = {}
        self.journals: dict[int, Function] = {}  # of finished jobs
        self.steps = Counter[int]()  # the completed steps and the calls of each job
        self.edited: set[int] = set()  # jobs that may have got another payload
        self.other_changes = Counter[str]()
        self._last_moves: dict[int, tuple[int, int]] = {}

    def apply(self, batch: Batch) -> None:
        state, first_id, causes = self.state, self.state.next_job_id, dict[int, bytes]()
        state.follow_up_causes = causes
        results, effects = apply(state, batch)
        self.entries, self.first_ms = self.entries + 1, self.first_ms or batch.now_ms
        self._note_ends(effects)
        for command, result in zip(batch.commands, results, strict=True):
            if not isinstance(result, Rejected):
                self._note_command(command, result, first_id)
        for finished in effects.jobs_finished:
            self._note_handover(finished.job.id, first_id)
        for new_id in self._new_ids(first_id):
            if new_id not in self.lost:
                self._note_created_by_cluster(new_id, causes.get(new_id))

    def job(self, job_id: int) -> Job | None:
        """Return a job's last row, or None if it is no job or has moved to another cell."""
        finished = self.finished.get(job_id)
        return self.state.tables.jobs.get(job_id) or (None if finished is None else finished.job)

    def _new_ids(self, first_id: int) -> Iterable[int]:
        state = self.state
        ids = range(first_id, state.next_job_id)
        if len(ids) <= 10**6:
            return ids
        # The entry has skipped ids, as the first one after a failover does.
        known = {*state.tables.jobs, *state.tables.workflows.by_id, *self.finished}
        return sorted(each for each in known if each in ids)

    def _note_ends(self, effects: Effects) -> None:
        for finished in (*effects.jobs_finished, *(each for _, each in effects.jobs_dead_again)):
            self.finished[finished.job.id] = finished
        for job, function in effects.functions_ended:
            self.journals[job.id] = function

    def _note_lost(self, new_id: int, creation: Creation) -> None:
        self.lost[new_id] = creation
        if (flow := self.state.tables.workflows.by_id.get(new_id)) is not None:
            self.workflows[new_id] = flow

    def _note_handover(self, ended_id: int, first_id: int) -> None:
        """Note the job that got a completed job's unread messages. If the completed job is not
        lost, the new primary has its earlier messages, and hands them over itself."""
        mailboxes = self.state.tables.mailboxes.by_job
        ended = mailboxes.get(ended_id)
        if ended is None or (successor := mailboxes.get(ended.moved_to)) is None:
            return
        job_id = successor.job_id
        if ended_id in self.lost and job_id >= first_id and job_id not in self.lost:
            self._note_lost(job_id, Creation(on_conflict=ON_CONFLICT_REPLACE, is_recipient=True))
        if job_id not in self.lost:
            return
        for item in self.messages:
            if item.job_id == ended_id and successor.find(item.message.id) is not None:
                item.job_id = job_id
                item.is_job_lost = True

    def _note_created_by_cluster(self, new_id: int, cause: bytes | None) -> None:
        tables, job = self.state.tables, self.job(new_id)
        parent_id = 0 if cause is None else int(msgspec.json.decode(cause, type=_Cause).id or 0)
        for watcher in tables.watched.of(new_id):
            if watcher.kind == WORKFLOWS or (
                watcher.kind == CALLS and tables.callers.get(watcher.id).calls[new_id].is_own
            ):
                parent_id = watcher.id
        run = tables.workflows.by_id.get(new_id) if job is None else job.extra
        if parent_id in self.lost:
            self._note_lost(new_id, Creation(parent_id=parent_id))
        elif run is not None and run.schedule_id and run.schedule_id not in self._schedules:
            self._note_lost(new_id, Creation())  # Its schedule is lost too.
        elif job is not None:
            self.recreated.add(new_id)
            self.recreators.add(parent_id)

    # -- commands --------------------------------------------------------------------------------

    def _note_command(self, command: Any, result: Result, first_id: int) -> None:
        if isinstance(command, Signed):
            command = decode_command(msgspec.Raw(command.command))
        name = type(command).__name__
        if isinstance(command, SendEvent | AnswerQuestion | ImportSignals):
            self._note_signals(command, result)
        elif name in RECOVERED:
            self._note_work(command, result, first_id)
        elif name not in ROUTINE:
            self.other_changes[name] += 1

    def _note_work(self, command: Any, result: Result, first_id: int) -> None:
        if isinstance(result, SubmittedEach):
            for at, job, each in zip(command.places, command.jobs, result.results, strict=True):
                if isinstance(each, Submitted):
                    self._note_command(job.submission(command.options[at]), each, first_id)
        elif isinstance(result, Submitted) and hasattr(command, "request_key"):
            if not result.replayed:
                self._note_submission(command, result, first_id)
        elif isinstance(result, ScheduleFired) and result.job_id:
            self._note_lost(result.job_id, Creation())
        elif isinstance(result, Imported):
            self._note_import(command, result)
        elif isinstance(command, AdvanceFunctions) and isinstance(result, PerJobCodes):
            self._note_steps(command, result)
        elif isinstance(result, ScheduleFired) or any(
            each not in self.lost for each in self._changed_ids(command, result)
        ):
            self.other_changes[type(command).__name__] += 1
            self.edited.update(self._changed_ids(command, result))

    def _changed_ids(self, command: Any, result: Result) -> list[int]:
        """Return the existing jobs and workflows that a command has changed."""
        if isinstance(result, PerJobCodes):
            return [i for i, code in zip(command.job_ids, result.codes, strict=True) if not code]
        ids = [
            getattr(command, name) for name in ("job_id", "workflow_id") if hasattr(command, name)
        ]
        return [*ids, *getattr(command, "job_ids", ()), *getattr(command, "workflow_ids", ())]

    def _note_signals(
        self, command: SendEvent | AnswerQuestion | ImportSignals, result: Result
    ) -> None:
        if isinstance(command, ImportSignals) and isinstance(result, Imported):
            outcomes = zip(command.signals, result.outcomes, strict=True)
            self.signals += [signal for signal, refusal in outcomes if not refusal]
        elif isinstance(command, AnswerQuestion):
            self._note_answer(command)
        elif isinstance(command, SendEvent) and not isinstance(result, EventAlreadyDelivered):
            self._note_event(command)

    def _note_event(self, command: SendEvent) -> None:
        state, owner = self.state, prefix_owner(command.name)
        event = command if isinstance(command, PublishEvent) else PublishEvent(*astuple(command))
        event_id = f"event-{state.now_ms}-{len(self.signals) + 1}"
        owner = owner if is_tenant(state, owner) else NO_TENANT
        self.signals.append(LostEvent(event_id, owner, state.now_ms, event))

    def _note_answer(self, command: AnswerQuestion) -> None:
        question = self.state.tables.functions.questions.find(command.question_id)
        if question is None:  # Its row was evicted at once.
            self.other_changes[type(command).__name__] += 1
        elif question.job_id not in self.lost:  # A lost function has the answer in its steps.
            answer_id, queue = f"answer-{question.id}", question.queue
            now_ms = self.state.now_ms
            self.signals.append(
                LostAnswer(
                    id=answer_id,
                    owner=key_owner(queue),
                    sent_ms=now_ms,
                    answer=command,
                    job_id=question.job_id,
                    name=queue,
                )
            )

    def _note_submission(self, command: Any, result: Submitted, first_id: int) -> None:
        key, now_ms, ids = command.request_key, self.state.now_ms, submitted_ids(result)
        if key:
            expires_ms = now_ms + command.request_ttl_ms
            self.requests[key] = KeyRecord(
                command.fingerprint, result.first, result.count, result.ids, expires_ms
            )
        if isinstance(command, SendMessage):
            job_id, message_id = ids
            if result.count:
                policy = command.groups[0].on_conflict
                self._note_lost(job_id, Creation(key, on_conflict=policy, is_recipient=True))
            sent = command.message(message_id, now_ms)
            origin = Origin(message_id, command.queue, key, 1)
            self.messages.append(StoredMessage(origin, job_id, sent, job_id in self.lost))
        elif isinstance(command, SubmitWorkflow):
            for workflow_id in ids:
                self._note_lost(workflow_id, Creation(key))
        else:
            groups = (group for group in command.groups for _ in group.payloads)
            for position, (job_id, group) in enumerate(zip(ids, groups, strict=True)):
                if job_id >= first_id or job_id in self.lost:
                    self._note_submitted_job(job_id, group, key, position)
                elif job_id > 0 and group.on_conflict == ON_CONFLICT_AFTER:
                    self.other_changes["ReplaceJob"] += 1  # A replicated job got a new payload.
                    self.edited.add(job_id)

    def _note_submitted_job(self, job_id: int, group: JobGroup, key: str, position: int) -> None:
        creation, policy = self.lost.get(job_id), group.on_conflict
        if creation is None:
            self._note_lost(job_id, Creation(key, position, 0, policy, group.deferred_ms))
        elif policy == ON_CONFLICT_AFTER:  # The job now has the payload of this request.
            creation.other_keys.append(creation.request_key)
            creation.request_key, creation.position = key, position
        else:
            creation.other_keys.append(key)
        overwrites = policy in SUPERSEDING_POLICIES
        if key and overwrites and (job := self.job(job_id)) and job.extra:
            self.submissions[job.extra.unique_key].append((key, position))

    def _note_import(self, command: ImportLost, result: Imported) -> None:
        """Note work that was imported after an earlier failover, and is now lost again."""
        self.requests |= command.requests
        for item in command.items:
            origin = item.origin
            if origin.id not in result.new_ids:
                continue
            if isinstance(item, StoredMessage):
                self.messages.append(item)
                continue
            creation = Creation(origin.request_key, origin.position, origin.parent_id)
            if isinstance(item, StoredJob):
                creation.on_conflict, creation.is_recipient = item.on_conflict, item.is_recipient
                creation.other_keys = [*item.other_keys]
            self._note_lost(origin.id, creation)

    def _note_steps(self, command: AdvanceFunctions, result: PerJobCodes) -> None:
        for move, code in zip(command.moves, result.codes[: len(command.moves)], strict=True):
            is_saved = isinstance(move, Save) and move.record.kind == COMPLETED
            is_step = not code and (is_saved or isinstance(move, Call))
            if is_step and (move.attempt, move.number) > self._last_moves.get(move.job_id, (0, 0)):
                self._last_moves[move.job_id] = move.attempt, move.number
                self.steps[move.job_id] += 1

"""Finds the jobs and workflows that an erasure names, and then their children, by generations.

A child stays as `shared` if it may belong to another person:

* by a filter: it has another value for the filter's metadata, or matches in another tenant;
* by a job's id: it has metadata that the named job lacks;
* by a workflow's id: it has metadata that no step has, or on which the steps disagree. If the
  workflow spans tenants or was already erased, every child with metadata stays.
"""

import copy
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace

from cluster.actors.history.cluster_reads import jobs_without_steps
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.time_slicing import TimeSlicer
from cluster.history.record_types import HistoryQuery
from cluster.history.step_journals import OmittedValue
from cluster.machine.reducers.durable.call_origins import JOB_ID
from cluster.machine.reducers.erasures.views import erasures
from cluster.machine.reducers.workflows.unique_keys import stored_key
from cluster.machine.stored.durable.rows import ENDED, JOB_UNSUCCESSFUL
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.tables.notes import Notes, Search, decode_notes
from cluster.machine.stored.workflows.rows import Workflow
from cluster.machine.views import JobFilter, JobView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import ProblemError
from cluster.services.erasures import job_search
from cluster.services.erasures.job_search import Span
from cluster.services.erasures.large_files import files_in
from cluster.services.erasures.state_index import StateIndex, Term, workflow_key_parent
from cluster.services.jobs.step_journal_queries import find_step_journal
from cluster.services.jobs.submitting_job import (
    ORIGIN,
    QueueNotes,
    agreed_metadata,
    fingerprints,
    has_shared_key,
    key_parent,
    metadata_pairs,
    notes_of_steps,
    workflow_of,
)
from quorate.wire.broker import TASK_ID
from quorate.wire.erasures import WORK_MAX, NotErased
from quorate.wire.parsing import encoded_attributes as attributes

WARNING = "that may erase another person's work"
MAY_STAY = "it can stay if it belongs to another person"
SHARED_KEY = "it has a key that others can use too"
BELOW_ANOTHER = "it descends from work whose metadata names another person"
BELOW_SHARED_KEY = "it descends from work with a key that others can use too"
SHOWN_PAIRS_MAX = 5


@dataclass(slots=True)
class Work:
    """What an erasure needs to know of a job or workflow. It has no payload or result."""

    id: int
    kind: str
    queue: str
    parent_id: int = 0
    workflow_id: int = 0
    run_time: Span | None = None
    end_times: set[int] = field(default_factory=set)
    failure_times: tuple[Span, ...] = ()  # when other jobs may have copied an error
    called_ids: list[int] = field(default_factory=list)
    files: list[str] = field(default_factory=list)
    cache_key: str = ""
    unique_key: str = ""  # in its stored form, unless it is a cache key
    celery_task_id: str = ""
    # Without a filter, a child is selected only if all its metadata is among these pairs.
    metadata: Mapping[str, str] = field(default_factory=dict)
    # The next two are set only without a filter.
    ancestry: Mapping[str, str] = field(default_factory=dict)  # as in its notes
    doubt: str = ""  # why the work that it has submitted may be another person's

    def ran_at(self, at_ms: int) -> bool:
        return self.run_time is not None and self.run_time[0] <= at_ms <= self.run_time[1]


class TooMuchWorkError(ProblemError):
    def __init__(self) -> None:
        super().__init__(
            "conflict",
            f"this selects more than {WORK_MAX:,} jobs and workflows, so nothing was erased; "
            "erase them in parts, by ids or with more metadata",
        )


class Selection:
    """The work that one request selects. `left` has related work that is not selected."""

    def __init__(self, node: NodeParts, metadata: Mapping[str, str], tenant: str | None) -> None:
        self.work: dict[int, Work] = {}
        self.left: dict[int, NotErased] = {}
        self.possible_parents: dict[int, int] = {}  # by child; only for a filter
        self.matching_tenants: set[str] = set()
        self.tenant = tenant or NO_TENANT
        self.index = StateIndex(node)
        self.have_run: list[int] = []  # the selected jobs that may have submitted work
        self._wanted = Search.of(metadata.items(), ())
        self._node = node
        self._tables = node.raft.state.tables
        self.metadata = metadata
        self._slicer = TimeSlicer(node.clock)
        self._newest: dict[int, Work] = {}  # Their children have not been searched for yet.
        self._with_unread_steps: list[JobView] = []  # of the newest work, without their values

    def copy(self) -> Selection:
        other = copy.copy(self)
        other.work = {work_id: copy.copy(work) for work_id, work in self.work.items()}
        other.left = dict(self.left)
        other.possible_parents = dict(self.possible_parents)
        other.have_run = [*self.have_run]
        other._newest = {}
        other._with_unread_steps = []
        return other

    # -- the work that the request names ---------------------------------------------------------

    async def add_jobs(self, job_ids: Iterable[int]) -> None:
        missing = set()
        for job_id in job_ids:
            if (view := await job_search.job_or_none(self._node, job_id)) is None:
                missing.add(job_id)
            else:
                await self._add_job(view)
            await self._slicer.step()
        if missing:
            async for view in job_search.in_undo_data(self._node, missing, None):
                await self._add_job(view)
        for mailbox in filter(None, map(self._tables.mailboxes.by_job.get, missing)):
            if mailbox.expires_ms and PRINCIPAL.get().sees(mailbox.queue):
                self._add(Work(mailbox.job_id, "job", mailbox.queue))

    async def add_workflows(self, workflow_ids: Iterable[int]) -> None:
        evicted = set()
        for workflow_id in workflow_ids:
            if (flow := self._tables.workflows.by_id.get(workflow_id)) is None:
                evicted.add(workflow_id)
            else:
                self._add_workflow(flow)
            await self._slicer.step()
        tags = [*map(attributes.workflow_tag, evicted)]
        steps = defaultdict[int, set[QueueNotes]](set)
        async for view in job_search.with_tags(self._node, tags):
            if workflow_of(view) in evicted:
                self._add_evicted_workflow(view)
                steps[workflow_of(view)].add((view.notes, view.spec.queue))
        # The jobs that an earlier erasure has left can all belong to one other person.
        for workflow_id in await self.never_erased(steps.keys() & self.work.keys()):
            self.work[workflow_id].metadata = agreed_metadata(self._node, steps[workflow_id])
            await self._slicer.step()

    async def never_erased(self, workflow_ids: Iterable[int]) -> set[int]:
        remaining = set(workflow_ids)
        if not remaining:
            return remaining
        for row in [*erasures(self._node.raft.state).after(0)]:
            remaining.difference_update(row.workflow_ids)
            await self._slicer.step()
        return remaining

    async def add_matches(self, *, only_workflows: bool) -> None:
        wanted = self._wanted
        for flow in [*self._tables.workflows.by_id.values()]:
            queues = [queue for notes, queue in notes_of_steps(flow) if wanted.fits(notes)]
            self.matching_tenants.update(map(self._owner, filter(PRINCIPAL.get().sees, queues)))
            if any(map(self.is_in_tenant, queues)):
                self._add_workflow(flow)
            await self._slicer.step()
        for source in (
            job_search.search(self._node, JobFilter(notes=wanted), [HistoryQuery(notes=wanted)]),
            job_search.in_undo_data(self._node, (), wanted),
        ):
            async for view in source:
                if wanted.fits(view.notes) and (workflow_of(view) or not only_workflows):
                    self.matching_tenants.add(self._owner(view.spec.queue))
                    if self.is_in_tenant(view.spec.queue):
                        self._add_evicted_workflow(view)
                        await self._add_job(view)

    # -- children --------------------------------------------------------------------------------

    async def add_children(self) -> None:
        while parents := self._newest:
            self._newest = {}
            await self._read_stored_steps()
            await self._add_steps_and_calls(parents)
            await self._add_callbacks_and_note_keyed_jobs(parents)
            await self._note_keyed_workflows(parents)
            await self._add_notifications(parents)

    async def _add_steps_and_calls(self, parents: Mapping[int, Work]) -> None:
        tags: list[str] = []
        for each in parents.values():
            if each.kind == "workflow":
                tags.append(attributes.workflow_tag(each.id))
            elif each.run_time is not None:
                tags += attributes.creator_tags(attributes.caller_as_creator(each.id))
        async for view in self.index.jobs((("tag", tag) for tag in tags), *job_search.tagged(tags)):
            if (flow := parents.get(workflow_of(view))) is not None:
                # Anybody can imitate the tag, so it does not lead into another tenant.
                is_kept = flow.id in self._tables.workflows.by_id
                if is_kept or self._owner(flow.queue) == self._owner(view.spec.queue):
                    await self._add_child(view, flow.id)
                    # Each end of a run, also of a rerun, may have started a schedule's callback.
                    flow.end_times.update(_end_times(view))
            elif (caller_id := _caller_of(view)) in parents:
                if view.unique_key and key_parent(view) != caller_id:
                    detail = f"job {caller_id} has called it with a key that others can use too"
                    self.leave(view.id, "job", "shared", detail, [view.notes])
                else:
                    await self._add_child(view, caller_id)

    async def _add_callbacks_and_note_keyed_jobs(self, parents: Mapping[int, Work]) -> None:
        run_times = {each.id: each.run_time for each in parents.values() if each.run_time}
        end_times = {at_ms for each in parents.values() for at_ms in each.end_times}
        terms: list[Term] = [("key", each) for each in run_times]
        terms += (("created", each) for each in end_times)
        search = job_search.possible_children(run_times, end_times)
        async for view in self.index.jobs(terms, *search):
            parent = parents.get(key_parent(view))
            if parent is not None and self._may_have_made(parent, view.spec.queue, view.created_ms):
                self._note_key_match(view.id, "job", parent.id, [(view.notes, view.spec.queue)])
            payload = decrypt_payload(self._node, view.payload)
            for ended_id in job_search.OUTCOME.findall(payload):
                parent = parents.get(int(ended_id))
                if parent is not None and view.created_ms in parent.end_times:
                    await self._add_child(view, parent.id)

    async def _note_keyed_workflows(self, parents: Mapping[int, Work]) -> None:
        for flow in await self.index.workflows(("key", each) for each in parents):
            parent = parents.get(workflow_key_parent(flow))
            queue = flow.plans[0].spec.queue
            if parent and self._may_have_made(parent, queue, flow.created_ms) and is_visible(flow):
                self._note_key_match(flow.id, "workflow", parent.id, notes_of_steps(flow))
            await self._slicer.step()

    async def _add_notifications(self, parents: Mapping[int, Work]) -> None:
        for job_id in parents:
            for question in self.index.notified_questions.get(job_id, ()):
                async for view in job_search.notifications(self._node, question):
                    await self._add_child(view, job_id)

    async def _add_child(self, view: JobView, parent_id: int) -> None:
        if view.id <= parent_id:
            return
        if view.id not in self.work:
            inherited = self.work[parent_id].metadata
            if self._may_be_shared(view.notes, view.spec.queue, inherited):
                self.leave(view.id, "job", "shared", MAY_STAY, [view.notes])
                return
            await self._add_job(view)
            self.work[view.id].metadata = inherited
            if not workflow_of(view):
                self.work[view.id].doubt = self._doubt_of_parent(decode_notes(view.notes))
        self.work[view.id].parent_id = parent_id

    def _note_key_match(
        self, work_id: int, kind: str, parent_id: int, own: list[QueueNotes]
    ) -> None:
        """A key never selects work, because an order number or a date can look like a job's id."""
        if (work := self.work.get(work_id)) is not None:
            work.parent_id = work.parent_id or parent_id
        elif work_id not in self.left:
            detail = f"its key starts with the id of job {parent_id}, which may have submitted it"
            self.leave(work_id, kind, "possible_child", detail, [notes for notes, _ in own])
            if self.metadata and not any(self._is_of_another(*each) for each in own):
                self.possible_parents[work_id] = parent_id

    def _may_have_made(self, parent: Work, queue: str, created_ms: int) -> bool:
        return parent.ran_at(created_ms) and self._owner(parent.queue) == self._owner(queue)

    def _owner(self, queue: str) -> str:
        return self._node.data_keys.owner_of(queue)

    def is_in_tenant(self, queue: str) -> bool:
        """A tenant's key needs no check, because it sees only the tenant's queues."""
        return bool(PRINCIPAL.get().tenant) or self._owner(queue) == self.tenant

    def _is_of_another(self, notes: bytes, queue: str) -> bool:
        if self.metadata and self._wanted.fits(notes):
            return not self.is_in_tenant(queue)
        own = decode_notes(notes).metadata
        return any(own.get(name, value) != value for name, value in self.metadata.items())

    # -- descendants -----------------------------------------------------------------------------

    async def add_submitted_job(self, view: JobView) -> None:
        """Adds a job whose recorded parent is selected or no longer kept."""
        notes = decode_notes(view.notes)
        flow_id = workflow_of(view)
        if view.id in self.work or flow_id in self._tables.workflows.by_id:
            return  # The workflow decides for its jobs.
        inherited = self._inherited(notes, view.spec.queue)
        steps = [(view.notes, view.spec.queue)]
        if doubt := self._doubt(notes, has_shared_key(view, notes), steps, inherited):
            self.leave(view.id, "job", "shared", doubt, [view.notes])
            return
        await self._add_job(view)
        self._adopt(view.id, notes.parent, inherited)
        if flow_id not in self.work:
            self._add_evicted_workflow(view)
            self._adopt(flow_id, notes.parent, inherited)

    def add_submitted_workflow(self, flow: Workflow, notes: Notes) -> None:
        if flow.id in self.work or not is_visible(flow):
            return
        steps = notes_of_steps(flow)
        inherited = self._inherited(notes, flow.plans[0].spec.queue)
        if doubt := self._doubt(notes, notes.in_shared_run, steps, inherited):
            self.leave(flow.id, "workflow", "shared", doubt, [text for text, _ in steps])
            return
        self._add_workflow(flow)
        self._adopt(flow.id, notes.parent, inherited)

    def _doubt(
        self, notes: Notes, is_keyed: bool, own: list[QueueNotes], inherited: Mapping[str, str]
    ) -> str:
        """Returns why a descendant may be another person's work, or an empty string."""
        if is_keyed:
            return SHARED_KEY
        if doubt := self._doubt_of_parent(notes):
            return doubt
        if self.metadata.keys() & notes.shared_names:
            return BELOW_SHARED_KEY
        if self._descends_from_another(notes):
            return BELOW_ANOTHER
        return MAY_STAY if any(self._may_be_shared(*each, inherited) for each in own) else ""

    def _doubt_of_parent(self, notes: Notes) -> str:
        """Works like `_doubt` in an erasure by id. A call's callbacks and undo record the caller as
        their parent, but the call may be shared, or may name another person."""
        if self.metadata or (parent := self.work.get(notes.parent)) is None:
            return ""
        if parent.doubt or notes.in_shared_run:
            return parent.doubt or BELOW_SHARED_KEY
        metadata = dict(parent.metadata)
        if (flow := self._tables.workflows.by_id.get(parent.workflow_id)) is not None:
            metadata = agreed_metadata(self._node, notes_of_steps(flow)) | metadata
        own = self.fingerprints(parent.queue, metadata)
        others = notes.ancestry.items() - parent.ancestry.items() - own.items()
        return BELOW_ANOTHER if any(name != ORIGIN for name, _ in others) else ""

    def fingerprints(self, queue: str, metadata: Mapping[str, str]) -> dict[str, str]:
        return fingerprints(self._node, self._owner(queue), metadata)

    def _descends_from_another(self, notes: Notes) -> bool:
        marks = fingerprints(self._node, self.tenant, self.metadata)
        return any(notes.ancestry.get(name, mark) != mark for name, mark in marks.items())

    def _inherited(self, notes: Notes, queue: str) -> Mapping[str, str]:
        """Returns the metadata that a descendant may have without counting as shared."""
        if (parent := self.work.get(notes.parent)) is not None:
            return parent.metadata
        marks = self.fingerprints(queue, notes.metadata)
        return {name: notes.metadata[name] for name, _ in marks.items() & notes.ancestry.items()}

    def _adopt(self, work_id: int, parent_id: int, inherited: Mapping[str, str]) -> None:
        if (work := self.work.get(work_id)) is not None:
            work.metadata = inherited
            if parent_id in self.work:
                work.parent_id = parent_id

    def _may_be_shared(self, notes: bytes, queue: str, inherited: Mapping[str, str]) -> bool:
        if self.metadata:
            return self._is_of_another(notes, queue)
        return not decode_notes(notes).metadata.items() <= inherited.items()

    # -- single items ----------------------------------------------------------------------------

    def leave(
        self, work_id: int, kind: str, reason: str, detail: str, notes: Iterable[bytes]
    ) -> None:
        """Lists related work with its metadata, so that the operator sees whose work it is."""
        if work_id in self.work:
            return
        if pairs := metadata_pairs(notes) - self.metadata.items():
            ordered = sorted(pairs, key=lambda pair: (pair[0] not in self.metadata, pair))
            shown = ", ".join(map("=".join, ordered[:SHOWN_PAIRS_MAX]))
            detail += f"; it has the metadata {shown}{', ...' * (len(pairs) > SHOWN_PAIRS_MAX)}"
        remedy = f"`quorate {kind}s erase {work_id}` erases it with its children, but {WARNING}"
        self.left[work_id] = NotErased(str(work_id), kind, reason, f"{detail}; {remedy}")

    def _add(self, work: Work) -> None:
        if work.id in self.work:
            return
        if len(self.work) >= WORK_MAX:
            raise TooMuchWorkError
        if (mailbox := self._tables.mailboxes.by_job.get(work.id)) is not None:
            payloads = (bytes(each.payload) for each in mailbox.senders_jobs())
            work.files += files_in(self._node, payloads)
        self.work[work.id] = self._newest[work.id] = work
        self.left.pop(work.id, None)

    def _add_workflow(self, flow: Workflow) -> None:
        if not is_visible(flow):
            return
        if any(self._is_of_another(notes, queue) for notes, queue in notes_of_steps(flow)):
            own = [notes for notes, _ in notes_of_steps(flow)]
            self.leave(flow.id, "workflow", "shared", "a step belongs to another person", own)
            return
        texts = [text for plan in flow.plans for text in (*plan.texts, plan.items)]
        files = files_in(self._node, texts)
        work = Work(flow.id, "workflow", flow.plans[0].spec.queue, files=files)
        work.metadata = agreed_metadata(self._node, notes_of_steps(flow))
        if not self.metadata and (steps := notes_of_steps(flow)):
            work.ancestry = decode_notes(steps[0][0]).ancestry
        work.end_times = {flow.ended_ms} - {0}
        work.unique_key = flow.key and stored_key(flow.key)
        self._add(work)

    def _add_evicted_workflow(self, step: JobView) -> None:
        """The history has the jobs of a workflow for longer than the state has the workflow."""
        workflow_id = workflow_of(step)
        if 0 < workflow_id < step.id and workflow_id not in self._tables.workflows.by_id:
            self._add(Work(workflow_id, "workflow", step.spec.queue))

    async def _add_job(self, view: JobView) -> None:
        if view.id in self.work:
            return
        notes = decode_notes(view.notes)
        metadata = notes.metadata
        work = Work(
            view.id,
            "job",
            view.spec.queue,
            parent_id=_caller_of(view),
            workflow_id=workflow_of(view),
            end_times=_end_times(view),
            failure_times=_failure_times(view),
            files=files_in(self._node, (view.payload, view.output or b"")),
            cache_key=view.unique_key if attributes.is_cache_key(view.unique_key) else "",
            unique_key="" if attributes.is_cache_key(view.unique_key) else view.unique_key,
            celery_task_id=metadata.get(TASK_ID, ""),
            metadata={} if self.metadata else metadata,
            ancestry={} if self.metadata else notes.ancestry,
        )
        self._add(work)
        if view.attempt:
            # Not every earlier attempt is recorded.
            first_ms = (view.attempt == 1 and view.started_ms) or view.created_ms
            work.run_time = first_ms, view.finished_ms or self._node.raft.now_ms
            self.have_run.append(view.id)
            if lifecycle.is_finished(view.state) and self._tables.functions.find(view.id) is None:
                outline = replace(view, payload=b"", output=None, log="", attempts=None)
                self._with_unread_steps.append(outline)
            else:
                await self._read_steps(view, work)

    async def _read_stored_steps(self) -> None:
        """Reads the journals in the history. One query rules out the many jobs that have none."""
        unread, self._with_unread_steps = self._with_unread_steps, []
        if not unread:
            return
        without_steps = await jobs_without_steps(self._node, [view.id for view in unread])
        for view in unread:
            if view.id not in without_steps or self._tables.functions.find(view.id) is not None:
                await self._read_steps(view, self.work[view.id])

    async def _read_steps(self, view: JobView, work: Work) -> None:
        journal = await find_step_journal(self._node, view)
        for record in () if journal is None else journal.records:
            stored: object = record.value
            if isinstance(stored, OmittedValue):
                continue
            value = decrypt_payload(self._node, bytes(record.value))
            work.files += files_in(self._node, [value])
            if record.kind in (ENDED, JOB_UNSUCCESSFUL) and (called := JOB_ID.match(value)):
                work.called_ids.append(int(called[1]))
            await self._slicer.step()


def _end_times(view: JobView) -> set[int]:
    return {view.finished_ms, *(each.ended_ms for each in view.attempts or ())} - {0}


def _failure_times(view: JobView) -> tuple[Span, ...]:
    if view.attempt > 1:  # Not every earlier attempt is recorded.
        return ((view.created_ms, max(_end_times(view), default=view.created_ms)),)
    if view.error_message or view.attempts:
        return tuple((at_ms, at_ms) for at_ms in _end_times(view))
    return ()


def is_visible(flow: Workflow) -> bool:
    return all(PRINCIPAL.get().sees(plan.spec.queue) for plan in flow.plans)


def _caller_of(view: JobView) -> int:
    return max(map(attributes.caller_in, view.spec.tags), default=0)

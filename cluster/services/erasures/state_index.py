"""Finds the relatives of selected work in the state, without a scan for each generation.

An erasure of a few generations is fastest with filtered scans of the jobs. After those, one pass
indexes all jobs. Work that is submitted during the erasure joins the index before each lookup.
"""

from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from functools import cached_property

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.history.record_types import HistoryQuery
from cluster.machine import views
from cluster.machine.reducers.durable.views import questions
from cluster.machine.reducers.jobs.key_and_date_filter import leading_id
from cluster.machine.stored.durable.rows import Question
from cluster.machine.stored.jobs.tables.notes import Search, decode_notes
from cluster.machine.stored.workflows.rows import Workflow
from cluster.machine.views import JobFilter, JobView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.erasures import job_search
from cluster.services.jobs.submitting_job import key_parent, notes_of_steps
from quorate.wire.parsing.encoded_attributes import SCOPE_SEPARATOR

SCANS_MAX = 12

# The kind is `parent`, `mark`, `key`, `tag` or `created`.
Term = tuple[str, int | str]


class StateIndex:
    """Serves one request. A lookup may return work that no longer has the term."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._slicer = TimeSlicer(node.clock)
        self._scans = 0
        self._jobs = defaultdict[Term, list[int]](list)
        self._next_job_id = 0  # The first id that is not indexed; 0 before the first pass.
        self._workflows = defaultdict[Term, list[int]](list)
        self._next_workflow_id = 0
        self._undoable: dict[Term, list[JobView]] | None = None

    async def jobs(
        self, terms: Iterable[Term], in_state: JobFilter | None, in_history: Iterable[HistoryQuery]
    ) -> AsyncIterator[JobView]:
        """Works like `job_search.search`. Each job that `in_state` matches has one of `terms`."""
        self._scans += in_state is not None
        if in_state is not None and self._scans > SCANS_MAX:
            in_state = None
            await self._index_jobs()
            for job_id in _ids_with(self._jobs, terms):
                if (view := views.job(self._node.raft.state, job_id)) is not None:
                    yield view
                await self._slicer.step()
        async for view in job_search.search(self._node, in_state, in_history):
            yield view

    async def _index_jobs(self) -> None:
        state = self._node.raft.state
        end = state.next_job_id
        if not self._next_job_id:
            async for each in job_search.search(self._node, JobFilter(), ()):
                self._index_job(each)
        for job_id in range(self._next_job_id or end, end):
            if (view := views.job(state, job_id)) and PRINCIPAL.get().sees(view.spec.queue):
                self._index_job(view)
            await self._slicer.step()
        self._next_job_id = end

    def _index_job(self, view: JobView) -> None:
        terms = _ancestor_terms(view.notes)
        terms += (("tag", tag) for tag in view.spec.tags)
        terms.append(("created", view.created_ms))
        if view.unique_key:
            terms.append(("key", key_parent(view)))
        for term in terms:
            self._jobs[term].append(view.id)

    async def workflows(self, terms: Iterable[Term]) -> list[Workflow]:
        """Returns the workflows with one of these ancestors, or with a key that starts so."""
        state = self._node.raft.state
        by_id = state.tables.workflows.by_id
        end = state.next_job_id
        new_ids = range(self._next_workflow_id, end) if self._next_workflow_id else [*by_id]
        for flow in filter(None, map(by_id.get, new_ids)):
            own = [("key", workflow_key_parent(flow))] if flow.key else list[Term]()
            for notes in {notes for notes, _ in notes_of_steps(flow)}:
                own += _ancestor_terms(notes)
            for term in {*own}:
                self._workflows[term].append(flow.id)
            await self._slicer.step()
        self._next_workflow_id = end
        return [by_id[each] for each in _ids_with(self._workflows, terms) if each in by_id]

    async def undoable_jobs(self, terms: Iterable[Term]) -> list[JobView]:
        """Returns the jobs in the undo data that have one of these ancestors."""
        if self._undoable is None:
            self._undoable = {}
            with_parent = Search(parts=(b'"parent":',))
            async for view in job_search.in_undo_data(self._node, (), with_parent):
                for term in _ancestor_terms(view.notes):
                    self._undoable.setdefault(term, []).append(view)
        return [view for term in terms for view in self._undoable.get(term, ())]

    @cached_property
    def notified_questions(self) -> dict[int, list[Question]]:
        """The ended questions that have had a notification, by the job that has asked."""
        by_job: dict[int, list[Question]] = {}
        for question in questions(self._node.raft.state).ended.values():
            if question.message:
                by_job.setdefault(question.job_id, []).append(question)
        return by_job


def workflow_key_parent(flow: Workflow) -> int:
    return leading_id(flow.key.rpartition(SCOPE_SEPARATOR)[2].removeprefix(f"{flow.owner}."))


def _ancestor_terms(text: bytes) -> list[Term]:
    if not (notes := decode_notes(text)).parent:
        return []
    return [("parent", notes.parent), *(("mark", each) for each in notes.ancestry.values())]


def _ids_with(index: dict[Term, list[int]], terms: Iterable[Term]) -> list[int]:
    return sorted({each for term in terms for each in index.get(term, ())})

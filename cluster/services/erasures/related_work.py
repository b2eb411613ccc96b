"""Finds the work that selected jobs have submitted, and the schedules that match a filter.

Each descendant stores keyed hashes of its ancestors' metadata values, so a filter finds it after
its parent is gone. A descendant stays as `shared` in these cases:

* It has a key that does not start with its parent's id and does not match the filter itself, or it
  descends from such work. Other people's jobs can submit the same key.
* It descends from a call with such a key or with a cache, which has only its first caller's
  metadata.
* It descends from the callback or undo of a call whose metadata names another person.
* In an erasure by id, a job between it and the named work stays or is no longer kept.
"""

from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from contextlib import suppress

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.history.record_types import HistoryQuery
from cluster.machine.stored.jobs.tables.notes import Search, decode_notes
from cluster.machine.views import JobFilter, JobView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.erasures import job_search
from cluster.services.erasures.selection import Selection, TooMuchWorkError, is_visible
from cluster.services.erasures.state_index import StateIndex, Term
from cluster.services.jobs.submitting_job import (
    ORIGIN,
    fingerprints,
    notes_of_steps,
    origin_mark,
    workflow_of,
)
from quorate.wire.erasures import NotErased

DESCENDANT = (
    "a job of the selected work has submitted it; --descendants erases it too, and "
    "--keep-descendants says that it is to be kept"
)
DISTANT = "it descends from the named work through a job that stays or is no longer kept"
UNKNOWN_PARENT = "it may descend from the named work through a job that is no longer kept"
OUTSIDE_TENANT = (
    "the selected work has submitted work outside the tenant, which this API key cannot erase; ask "
    "a cluster admin to repeat the erasure with --descendants, and with --tenant for a filter"
)
SCHEDULE = "it has the metadata, and keeps its payload; `quorate schedules delete` removes it"
PARENTS_PER_SEARCH = 200  # in the history, whose SQL has a condition for each parent


class DescendantSearch:
    """Follows the recorded parents. A filter finds the descendants of jobs that are no longer kept
    by the fingerprints of their metadata. `named` are the ids that the request names."""

    def __init__(self, node: NodeParts, named: Collection[int], *, only_workflows: bool) -> None:
        self._node = node
        self._named = named
        self._only_workflows = only_workflows
        self._slicer = TimeSlicer(node.clock)
        self._parents: set[int] = set()  # the jobs whose children were searched for

    async def listed(self, selection: Selection) -> list[NotErased]:
        """Returns the descendants that are not selected, up to the size limit of an erasure."""
        wider = selection.copy()
        with suppress(TooMuchWorkError):
            await self.add_to(wider)
        found = {each: wider.left[each] for each in wider.left.keys() - selection.left.keys()}
        for each in wider.work.keys() - selection.work.keys():
            found[each] = NotErased(str(each), wider.work[each].kind, "descendant", DESCENDANT)
        return [found[each] for each in sorted(found)]

    async def add_to(self, selection: Selection) -> None:
        if not self._only_workflows:
            selection.have_run += (each for each in self._named if each not in selection.work)
        await self._add_generations(selection)
        if selection.metadata:
            marks = fingerprints(self._node, selection.tenant, selection.metadata)
            terms, search = _with_ancestry(marks)
            await self._add(selection, terms, search, [search], only_workflows=self._only_workflows)
            await self._add_generations(selection)
        for work_id in self._named:
            await self._list_distant(selection, work_id)

    async def outside_tenant(self, selection: Selection, unknown: set[int]) -> list[NotErased]:
        """Returns one entry without an id if descendants exist that the caller may not see. Call it
        after `listed` or `add_to`. The `unknown` ids may be another tenant's, and are ignored."""
        caller = PRINCIPAL.get()
        if not caller.queues:
            return []
        token = PRINCIPAL.set(caller._replace(queues=frozenset()))
        try:
            queues = await self._queues_of_descendants(selection, unknown)
        finally:
            PRINCIPAL.reset(token)
        if all(map(caller.sees, queues)):
            return []
        return [NotErased("", "job", "descendant", OUTSIDE_TENANT)]

    async def _queues_of_descendants(self, selection: Selection, unknown: set[int]) -> set[str]:
        index = StateIndex(self._node)  # The selection's index has only visible jobs.

        async def queues(
            terms: list[Term], in_state: Search, in_history: Iterable[Search], *, only_steps: bool
        ) -> set[str]:
            found = set[str]()
            for flow in await index.workflows(terms):
                if any(in_state.fits(notes) for notes, _ in notes_of_steps(flow)):
                    found.update(plan.spec.queue for plan in flow.plans)
                await self._slicer.step()
            async for view in _jobs(index, terms, in_state, in_history):
                if workflow_of(view) or not only_steps:
                    found.add(view.spec.queue)
            return found

        found = set[str]()
        if parents := self._parents - unknown:
            terms: list[Term] = [("parent", each) for each in parents]
            in_history = _searches_for_children(parents)
            found |= await queues(terms, _children_of(parents), in_history, only_steps=False)
        for work_id in {*self._named} - unknown:
            terms, search = _with_ancestry({ORIGIN: origin_mark(work_id)})
            found |= await queues(terms, search, [search], only_steps=False)
        if selection.metadata:
            marks = fingerprints(self._node, selection.tenant, selection.metadata)
            terms, search = _with_ancestry(marks)
            found |= await queues(terms, search, [search], only_steps=self._only_workflows)
        return found

    async def _add_generations(self, selection: Selection) -> None:
        while parents := selection.have_run:
            selection.have_run = []
            self._parents.update(parents)
            terms: list[Term] = [("parent", each) for each in parents]
            in_history = _searches_for_children(parents)
            await self._add(selection, terms, _children_of(parents), in_history)

    async def _add(
        self,
        selection: Selection,
        terms: list[Term],
        in_state: Search,
        in_history: Iterable[Search],
        *,
        only_workflows: bool = False,
    ) -> None:
        for flow in await selection.index.workflows(terms):
            if notes := next(
                (text for text, _ in notes_of_steps(flow) if in_state.fits(text)), b""
            ):
                selection.add_submitted_workflow(flow, decode_notes(notes))
            await self._slicer.step()
        async for view in _jobs(selection.index, terms, in_state, in_history):
            if workflow_of(view) or not only_workflows:
                await selection.add_submitted_job(view)
        await selection.add_children()

    async def _list_distant(self, selection: Selection, work_id: int) -> None:
        """Lists the descendants to which no line of selected jobs leads. A job in between may have
        worked for another person."""
        marks, detail = {ORIGIN: origin_mark(work_id)}, DISTANT
        if (work := selection.work.get(work_id)) is not None and ORIGIN in work.ancestry:
            # Its descendants record an older first ancestor, which other work records too.
            own = selection.fingerprints(work.queue, work.metadata)
            marks, detail = own | {ORIGIN: work.ancestry[ORIGIN]}, UNKNOWN_PARENT

        async def may_descend(notes: bytes) -> bool:
            if detail == DISTANT:
                return True
            parent_id = decode_notes(notes).parent
            if parent_id <= work_id or not search.fits(notes):
                return False
            return await job_search.job_or_none(self._node, parent_id) is None

        terms, search = _with_ancestry(marks)
        for flow in await selection.index.workflows(terms):
            if flow.id not in selection.left and is_visible(flow):
                notes = [text for text, _ in notes_of_steps(flow)]
                if await may_descend(notes[0]):
                    selection.leave(flow.id, "workflow", "shared", detail, notes)
            await self._slicer.step()
        async for view in _jobs(selection.index, terms, search, [search]):
            is_listed = view.id in selection.left or workflow_of(view) in selection.left
            if not (is_listed or view.id in selection.work) and await may_descend(view.notes):
                selection.leave(view.id, "job", "shared", detail, [view.notes])


async def _jobs(
    index: StateIndex, terms: list[Term], in_state: Search, in_history: Iterable[Search]
) -> AsyncIterator[JobView]:
    queries = (HistoryQuery(notes=each) for each in in_history)
    async for view in index.jobs(terms, JobFilter(notes=in_state), queries):
        if in_state.fits(view.notes):
            yield view
    for view in await index.undoable_jobs(terms):
        if in_state.fits(view.notes):
            yield view


def _with_ancestry(marks: dict[str, str]) -> tuple[list[Term], Search]:
    search = Search(ancestry=tuple(marks.items()), parts=(b'"ancestry":',))
    return [("mark", each) for each in marks.values()], search


def _children_of(parents: Iterable[int]) -> Search:
    return Search(parents=frozenset(parents), parts=(b'"parent":',))


def _searches_for_children(parents: Iterable[int]) -> Iterator[Search]:
    ordered = sorted(parents)
    for first in range(0, len(ordered), PARENTS_PER_SEARCH):
        yield _children_of(ordered[first : first + PARENTS_PER_SEARCH])


async def matching_schedules(node: NodeParts, selection: Selection) -> list[NotErased]:
    if not selection.metadata:
        return []
    tables = node.raft.state.tables
    wanted = Search.of(selection.metadata.items(), ())
    slicer = TimeSlicer(node.clock)
    found = []
    for row in [*tables.schedules.values()]:
        await slicer.step()
        if not (PRINCIPAL.get().sees(row.spec.queue) and selection.is_in_tenant(row.spec.queue)):
            continue
        links = tables.schedule_links.find(row.id)
        flow = tables.schedule_workflows.find(row.id)
        jobs = (links, links.on_success, links.on_failure, *(flow.steps if flow else ()))
        if any(each and each.needs and wanted.fits(each.needs.notes) for each in jobs):
            found.append(NotErased(without_tenant(row.id), "schedule", "matches", SCHEDULE))
    return found

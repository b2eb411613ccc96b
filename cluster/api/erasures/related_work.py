"""Finds what an erasure lists without needing to erase it: the work that selected jobs have
submitted, and the schedules that match its filter."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import suppress

from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.tenant_name_prefixes import without_tenant
from cluster.api.erasures import job_search
from cluster.api.erasures.selection import Selection, TooMuchWorkError, notes_of_steps, workflow_of
from cluster.api.jobs.submitting_job import fingerprints
from cluster.history.record_types import HistoryQuery
from cluster.machine.base.feature_levels import LEVEL_17
from cluster.machine.jobs.description_and_metadata import Search, decode_notes
from cluster.machine.views import JobFilter, JobView
from cluster.machine.workflows.table import Workflow
from quorate.wire.erasures import NotErased

DESCENDANT = "a job of the selected work has submitted it; --descendants erases it too"
SCHEDULE = "it has the metadata, and keeps its payload; `quorate schedules delete` removes it"


class DescendantSearch:
    """Follows the recorded parents. `gone` are the ids of named jobs that are no longer kept. A
    filter finds the descendants of such jobs by the fingerprints of their metadata."""

    def __init__(self, services: Services, gone: Collection[int], *, only_workflows: bool) -> None:
        self._services = services
        self._gone = gone
        self._only_workflows = only_workflows
        self._slicer = TimeSlicer(services.clock)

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
        if self._services.raft.feature_level < LEVEL_17:
            return
        searched = set[int]()
        parents = set(self._gone)
        await self._add_generations(selection, parents, searched)
        if selection.metadata:
            marks = fingerprints(self._services, selection.tenant, selection.metadata)
            search = Search(ancestry=tuple(marks.items()), parts=(b'"ancestry":',))
            await self._add(selection, search, [search], only_workflows=self._only_workflows)
            await self._add_generations(selection, set(), searched)

    async def _add_generations(
        self, selection: Selection, parents: set[int], searched: set[int]
    ) -> None:
        while True:
            parents |= {each.id for each in selection.work.values() if each.run_time} - searched
            if not parents:
                return
            searched |= parents
            await self._add(selection, _children_of(parents), (_children_of([p]) for p in parents))
            parents = set()

    async def _add(
        self,
        selection: Selection,
        in_state: Search,
        in_history: Iterable[Search],
        *,
        only_workflows: bool = False,
    ) -> None:
        for flow in [*self._services.raft.state.tables.workflows.by_id.values()]:
            await self._add_workflow(selection, flow, in_state)
        async for view in self._jobs(in_state, in_history):
            if workflow_of(view) or not only_workflows:
                await selection.add_submitted_job(view)
        await selection.add_children()

    async def _add_workflow(self, selection: Selection, flow: Workflow, search: Search) -> None:
        if notes := next((text for text, _ in notes_of_steps(flow) if search.fits(text)), None):
            selection.add_submitted_workflow(flow, decode_notes(notes))
        await self._slicer.step()

    async def _jobs(self, in_state: Search, in_history: Iterable[Search]) -> AsyncIterator[JobView]:
        queries = (HistoryQuery(notes=each) for each in in_history)
        for source in (
            job_search.search(self._services, JobFilter(notes=in_state), queries),
            job_search.in_undo_data(self._services, (), in_state),
        ):
            async for view in source:
                if in_state.fits(view.notes):
                    yield view


def _children_of(parents: Iterable[int]) -> Search:
    return Search(parents=frozenset(parents), parts=(b'"parent":',))


async def matching_schedules(services: Services, selection: Selection) -> list[NotErased]:
    if not selection.metadata:
        return []
    tables = services.raft.state.tables
    wanted = Search.of(selection.metadata.items(), ())
    slicer = TimeSlicer(services.clock)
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

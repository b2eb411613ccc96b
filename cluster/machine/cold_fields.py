"""Lists the fields of the state whose values a node may keep on disk.

The iterators look each row up when they reach it, so the state may change between their steps.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, repeat

from msgspec import Struct

from cluster.machine.base.cold_values import ColdBytes, ColdElement, ColdField
from cluster.machine.reducers.jobs.storage.cold_fields import (
    fields_of_job,
    ids_at,
    ids_between,
    unshare_blocks,
)
from cluster.machine.state import State
from cluster.machine.stored.broker.tables import BrokerRecords
from cluster.machine.stored.durable.tables.event_backlogs import Backlogs
from cluster.machine.stored.jobs.tables.keys import Page
from cluster.machine.stored.jobs.tables.notes import NOTES_PER_GROUP
from cluster.machine.stored.workflows.rows import Step
from cluster.machine.tables import Tables


def take_warm_fields(state: State) -> Iterator[ColdField]:
    """Return the fields that have got values since the last call, and reset the hints."""
    tables, warm = state.tables, state.tables.warm
    new_jobs = ids_between(tables.jobs, range(warm.first_new_job, state.next_job_id))
    fields = chain(
        _of_jobs(tables, chain(new_jobs, sorted(warm.jobs))),
        tables.dead.cold_fields(warm.jobs),
        _of_functions(tables, warm.functions),
        _of_callers(tables, sorted(warm.callers)),
        _of_checkpoints(tables, sorted(warm.checkpoints)),
        _of_records(tables, warm.records),
        _of_events(tables, warm.events),
        _of_item_blocks(tables, warm.item_blocks),
        _of_workflows(tables, sorted(warm.workflows)),
        _of_mailboxes(tables, sorted(warm.mailboxes)),
        _of_undo_pages(tables, warm.undo_pages),
        *[_of_key_pages(keys.pages, keys.take_new_pages()) for keys in tables.key_tables.values()],
    )
    warm.records, warm.callers, warm.checkpoints = set(), set(), set()
    warm.size, warm.first_new_job = 0, state.next_job_id
    warm.jobs, warm.functions, warm.events, warm.undo_pages = set(), {}, set(), set()
    warm.item_blocks, warm.workflows, warm.mailboxes = set(), set(), set()
    return fields


def all_fields(state: State) -> Iterator[ColdField]:
    tables = state.tables
    yield from _of_jobs(tables, ids_between(tables.jobs, range(state.next_job_id)))
    yield from tables.dead.cold_fields()
    yield from _of_jobs(tables, [*filter(tables.dead.__contains__, tables.job_notes.by_job)])
    yield from _of_records(tables, [*tables[BrokerRecords].by_name])
    yield from _of_functions(tables, dict.fromkeys(tables.functions.by_job, 0))
    yield from _of_callers(tables, [row.job_id for row in tables.callers.rows()])
    yield from _of_checkpoints(tables, [*tables.checkpoints.states])
    yield from _of_events(tables, {*tables.events.by_name, *tables[Backlogs].by_name})
    for keys in tables.key_tables.values():
        yield from _of_key_pages(keys.pages, [*keys.pages])
    yield from _of_mailboxes(tables, [*tables.mailboxes.by_job])
    yield from _of_workflows(tables, [*tables.workflows.by_id])
    results = tables.workflows.results
    for workflow_id in [*results.bytes_by_workflow]:
        yield from zip([*results.pages_of(workflow_id)], repeat("data"))
    pages = tables.undo_log.pages
    yield from _of_undo_pages(tables, [(each, number) for each in pages for number in pages[each]])


def unshare_values(state: State) -> Iterator[int]:
    """Replace each value that several jobs share, if it still has the part of a job that is gone.
    The state's content stays the same. Each step yields the bytes that it has loaded."""
    tables = state.tables
    yield from unshare_blocks(tables.jobs, tables.warm)
    yield from tables.dead.unshare()
    yield from tables.job_notes.unshare()


def _of_jobs(tables: Tables, job_ids: Iterable[int]) -> Iterator[ColdField]:
    with_notes: list[int] = []
    for job_id in job_ids:
        yield from fields_of_job(tables.jobs, job_id) or (None,)
        if notes := tables.job_notes.by_job:
            with_notes += filter(notes.__contains__, ids_at(tables.jobs, job_id))
        if len(with_notes) >= NOTES_PER_GROUP:
            yield from tables.job_notes.cold_fields(iter(with_notes))
            yield from repeat(None, len(with_notes))
            with_notes = []
    yield from tables.job_notes.cold_fields(iter(with_notes))


def _of_functions(tables: Tables, first_index_by_job: Mapping[int, int]) -> Iterator[ColdField]:
    for job_id, first in first_index_by_job.items():
        yield None
        if (row := tables.functions.find(job_id)) is not None:
            yield from zip(row.records[first:], repeat("value"))


def _of_callers(tables: Tables, job_ids: Iterable[int]) -> Iterator[ColdField]:
    for job_id in job_ids:
        yield None
        if (row := tables.callers.find(job_id)) is not None:
            yield from zip([*row.calls.values()], repeat("outcome"))


def _of_checkpoints(tables: Tables, job_ids: Iterable[int]) -> Iterator[ColdField]:
    return ((ColdElement(tables.checkpoints.states, job_id), "value") for job_id in job_ids)


def _of_records(tables: Tables, names: Iterable[str]) -> Iterator[ColdField]:
    rows = map(tables[BrokerRecords].by_name.get, names)
    return (None if row is None else (row, "payload") for row in rows)


def _of_events(tables: Tables, names: Iterable[str]) -> Iterator[ColdField]:
    for name in names:
        event = tables.events.by_name.get(name)
        yield None if event is None else (event, "payload")
        if (backlog := tables[Backlogs].by_name.get(name)) is not None:
            yield from zip([*backlog.events], repeat("payload"))


def _of_item_blocks(tables: Tables, keys: Iterable[tuple[int, str, int]]) -> Iterator[ColdField]:
    for workflow_id, step, block in keys:
        yield None
        pages = tables.workflows.results.blocks(workflow_id, step).get(block, ())
        yield from zip([*pages], repeat("data"))


def _of_workflows(tables: Tables, workflow_ids: Iterable[int]) -> Iterator[ColdField]:
    for workflow_id in workflow_ids:
        yield None
        if (flow := tables.workflows.by_id.get(workflow_id)) is not None:
            for step in flow.steps:
                yield from _of_step(step)


class _FramePart(Struct, gc=False):
    """Presents a part of a step's frame as the field `value`. A removed part is None."""

    step: Step
    index: int

    @property
    def value(self) -> ColdBytes | None:
        return self.step.frame[self.index] if self.index < len(self.step.frame) else None

    @value.setter
    def value(self, handle: ColdBytes) -> None:
        frame = self.step.frame
        self.step.frame = (*frame[: self.index], handle, *frame[self.index + 1 :])


def _of_step(step: Step) -> Iterator[ColdField]:
    yield step, "outcome"
    if step.owed_payload is not None:
        yield step, "owed_payload"
    for index in range(len(step.frame)):
        yield _FramePart(step, index), "value"
    yield from zip([*step.bare_items, *step.done_pages], repeat("data"))
    for values in (step.items, step.done):
        for index in range(len(values)):
            yield ColdElement(values, index), "value"
    for job_id in [*step.bad]:
        yield ColdElement(step.bad, job_id), "value"


def _of_mailboxes(tables: Tables, job_ids: Iterable[int]) -> Iterator[ColdField]:
    for job_id in job_ids:
        yield None
        if (mailbox := tables.mailboxes.by_job.get(job_id)) is not None:
            yield from zip([*mailbox.published.values()], repeat("payload"))
            yield from zip([*mailbox.unread.values()], repeat("payload"))
            yield from zip([*mailbox.received.values()], repeat("payload"))
            yield from zip([*mailbox.received.values()], repeat("reply"))
            yield from zip(mailbox.senders_jobs(), repeat("payload"))


def _of_key_pages(pages: Mapping[int, Page], numbers: Iterable[int]) -> Iterator[ColdField]:
    return ((pages[number], "data") if number in pages else None for number in numbers)


def _of_undo_pages(tables: Tables, keys: Iterable[tuple[int, int]]) -> Iterator[ColdField]:
    for undo_id, number in keys:
        page = tables.undo_log.pages.get(undo_id, {}).get(number)
        yield None if page is None else (page, "data")

"""Writes before-images to the current entry of the undo log."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from msgspec.structs import astuple

from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_14
from cluster.machine.base.snapshot_record_splitting import chunks_by_weight
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.before_images.taking import before_image_of
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob, dead_letter_bytes
from cluster.machine.stored.jobs.tables.links import Dependents
from cluster.machine.stored.schedules.rows import ScheduleRow
from cluster.machine.stored.schedules.snapshot_format import ScheduleEntry, schedule_entry
from cluster.machine.stored.schedules.tables.side_tables import ScheduleOmissionTable
from cluster.machine.stored.stable_encoding import encode_stable
from cluster.machine.stored.undo.before_image import (
    SKIPPED,
    BeforeImage,
    ScheduleBeforeImage,
    as_dead_letters,
    job_checksum,
)
from cluster.machine.stored.undo.rows import UndoKind, UndoPage
from cluster.machine.stored.undo.tables import PAGE_BYTES, UndoLog
from cluster.machine.tables import Job

# A page that needs none of the later fields leaves them out, so that old logs give the same bytes.
LEGACY_FIELD_COUNT = ScheduleEntry.__struct_fields__.index("starts")


def _split_into_pages(state: State, letters: Sequence[DeadJob]) -> Iterator[list[DeadJob]]:
    """Split jobs into pages by size, so that large ones do not block the event loop for long."""
    functions = state.tables.functions
    counted_bytes = functions.size_bytes if state.level >= LEVEL_14 else functions.large_usage.total
    if state.level < LEVEL_12 or not counted_bytes:
        return chunks_by_weight(letters, dead_letter_bytes, PAGE_BYTES)

    def weight(batch: list[DeadJob]) -> int:
        rows = filter(None, (functions.find(letter.job.id) for letter in batch))
        return dead_letter_bytes(batch) + sum([row.size for row in rows])

    return chunks_by_weight(letters, weight, PAGE_BYTES)


def record_live(
    state: State, jobs: Sequence[Job], skipped: Sequence[Dependents] = ()
) -> Yielding[None]:
    """Record live jobs that are about to be cancelled. If they are about to be skipped instead,
    `skipped` holds their dependency rows."""
    letters = as_dead_letters(jobs, state.now_ms, SKIPPED if skipped else "")
    yield from record_letters(state, "cancelled", letters, skipped)


def record_letters(
    state: State,
    kind: UndoKind,
    letters: Sequence[DeadJob],
    waits: Sequence[Dependents] = (),
) -> Yielding[None]:
    """Record the before-images of these jobs in the current entry."""
    log = state.tables.undo_log
    old = [letter for letter in letters if letter.job.id < log.current_entry_id]
    # see `restorable_pages`
    new = [letter for letter in letters if letter.job.id > log.current_entry_id]
    for count, batch in enumerate(
        chain(_split_into_pages(state, old), _split_into_pages(state, new))
    ):
        if count:
            yield
        running_ids = tuple(each.job.id for each in batch if each.job.state == lifecycle.RUNNING)
        before_image = before_image_of(state, batch, waits)
        if not log.drop_if_too_large(before_image, state.level):
            log.write(kind, before_image, running_ids)


def letters_among(state: State, job_ids: Iterable[int]) -> list[DeadJob]:
    """Return the dead letters among these job ids."""
    dead = state.tables.dead
    return [dead[job_id] for job_id in dict.fromkeys(job_ids) if job_id in dead]


def before_replay(state: State, job_ids: Iterable[int]) -> BeforeImage | None:
    letters = letters_among(state, job_ids)
    return before_image_of(state, letters) if letters else None


def record_replayed(state: State, before_image: BeforeImage) -> None:
    """Record the before-images of those dead letters that were actually replayed."""
    rows = state.tables.jobs.rows_of(before_image.letters.jobs.ids)
    if rows:
        before_image = before_image.only({row.id for row in rows})
        before_image.marks.update((row.id, job_checksum(row)) for row in rows)
        if not state.tables.undo_log.drop_if_too_large(before_image, state.level):
            state.tables.undo_log.write("replayed", before_image)


def record_deleted_schedule(state: State, undo_id: int, row: ScheduleRow) -> None:
    """Write a schedule's before-image to the undo log before the schedule is deleted."""
    log, links = state.tables[UndoLog], state.tables.schedule_links.find(row.id)
    log.current_entry_id = undo_id
    entry, omissions = schedule_entry(row), state.tables[ScheduleOmissionTable].find(row.id)
    workflow = state.tables.schedule_workflows.find(row.id)
    runs = state.tables.run_index.by_id.get(row.id)
    if (ledger := state.tables.ledgers.by_id.get(row.id)) is not None:
        data = encode_stable(
            ScheduleBeforeImage(
                entry=entry,
                links=links,
                omissions=omissions,
                workflow=workflow,
                runs=runs,
                ledger=ledger,
            )
        )
    elif workflow or runs or entry.starts or entry.backfill_runs:
        data = encode_stable((entry, links, omissions, workflow, runs))
    else:
        legacy_fields = astuple(entry)[:LEGACY_FIELD_COUNT]
        data = encode_stable(
            (legacy_fields, links, omissions) if omissions else (legacy_fields, links)
        )
    log.write_page(UndoPage(0, 0, "schedule", 1, data))

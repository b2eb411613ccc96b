"""Attaches descriptions and metadata to the jobs of the preceding submission."""

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Result
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import NoteJobs
from cluster.machine.stored.jobs.tables.notes import JOBS_PER_YIELD


@reduces(NoteJobs)
def attach_notes(state: State, command: NoteJobs, effects: Effects) -> Yielding[Result]:
    """Attach the notes. A job that already existed under its unique key keeps its own, unless
    it is debounced. A job that was skipped on submission gets them in its `Finished` effect."""
    submitted, notes = state.submitted, state.tables.job_notes
    if submitted is None or submitted.replayed:
        return DONE
    new_ids = range(submitted.first, submitted.first + submitted.count)
    if submitted.are_all_new and state.tables.jobs.holds_all(new_ids) and all(command.texts):
        yield from notes.put_all(new_ids, command)
        return DONE
    ids = state.option_takers
    finished_notes: dict[int, bytes] = {}
    for count, (job_id, text_number) in enumerate(zip(ids, command.places, strict=False), 1):
        if text_number and job_id:
            text = command.texts[text_number - 1]
            if job_id in state.tables.jobs:
                notes.put(job_id, text)
            else:
                finished_notes[job_id] = text
        if count % JOBS_PER_YIELD == 0:
            yield
    for index, finished in enumerate(effects.jobs_finished if finished_notes else ()):
        if text := finished_notes.get(finished.job.id, b""):
            effects.jobs_finished[index] = replace(finished, notes=text)
    return DONE

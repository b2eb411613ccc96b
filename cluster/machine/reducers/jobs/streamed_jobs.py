"""Records that an attempt has streamed chunks."""

from cluster.machine.base.command_results import DONE, Result
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import NoteStreaming
from cluster.machine.stored.jobs.tables.streamed_jobs import StreamedJobs


@reduces(NoteStreaming)
def note_streaming(state: State, command: NoteStreaming, effects: Effects) -> Result:
    state.tables[StreamedJobs].add(command.job_id, command.attempt, state.tables.is_live_or_dead)
    return DONE

"""Builds the commands that follow a submission in the log and attach keys and notes (description
and metadata) to its jobs."""

from collections.abc import Mapping, Sequence
from typing import cast

from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.stored.durable.commands import AdvanceFunctions
from cluster.machine.stored.jobs.commands import KeyColumns, KeyJobs, NoteJobs
from cluster.machine.stored.jobs.rows import KeySet
from cluster.machine.stored.jobs.tables.limit_keys import KeyCommand
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.jobs.description_and_metadata import KeysAndNotes
from cluster.services.jobs.keys_and_worker_requirements import job_keys_of, transpose_keys

# A job's keys: a plain mapping of names to values, a `KeySet` if there is more, or None.
JobKeys = Mapping[str, str] | KeySet | None
KeysOrNotes = JobKeys | KeysAndNotes
AttachCommands = list[KeyCommand | NoteJobs | AdvanceFunctions]


def key_and_note_commands(extras: Sequence[KeysOrNotes]) -> Yielding[AttachCommands]:
    """Builds the commands that attach limit keys, descriptions and metadata to submitted jobs.
    `extras` has one item per job, in submission order. Raises ProblemError."""
    if KeysAndNotes not in set(map(type, extras)):
        return [(yield from _key_jobs(cast(Sequence[JobKeys], extras)))] if any(extras) else []
    keys = [each.keys if isinstance(each, KeysAndNotes) else each for each in extras]
    yield
    notes = notes_command(extras)
    yield
    key_commands: AttachCommands = [(yield from _key_jobs(keys))] if any(keys) else []
    return [*key_commands, notes]


def notes_command(extras: Sequence[KeysOrNotes]) -> NoteJobs:
    """Builds the command that attaches these jobs' notes. Equal notes are stored once."""
    texts: dict[bytes, int] = {}
    column = [
        texts.setdefault(each.notes, len(texts) + 1) if isinstance(each, KeysAndNotes) else 0
        for each in extras
    ]
    return NoteJobs(list(texts), column)


def _key_jobs(keys: Sequence[JobKeys]) -> Yielding[KeyCommand]:
    values = [each for each in keys if type(each) is dict]
    if len(values) == len(keys) and (columns := (yield from transpose_keys(values))) is not None:
        return KeyColumns(tuple(map(with_tenant, columns)), list(columns.values()))
    key_set_numbers: dict[KeySet, int] = {}
    column = [
        key_set_numbers.setdefault(
            each if isinstance(each, KeySet) else KeySet(job_keys_of(each, {})),
            len(key_set_numbers) + 1,
        )
        if each is not None
        else 0
        for each in keys
    ]
    return KeyJobs(list(key_set_numbers), column)

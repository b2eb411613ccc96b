"""Writes and reads incident files: a starting state, the log after it, and the problem's
condition.

The file is an archive of a backup, its log and a note, so the code that reads backups can read
it.
"""

import io
import tarfile
from collections import Counter
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from cluster.backup import BackupError, Manifest
from cluster.backup.log_archive import LogArchiveWriter, entry_time_ms, format_utc
from cluster.backup.manifest import STATE
from cluster.backup.tar_format import CHUNK_BYTES, size_and_checksum, stream_tar
from cluster.consensus import write_snapshot_copy
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.commands import Batch, decode_batch, encode_batch
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.cells.directory import tenants
from cluster.machine.reducers.jobs.edit_pending_jobs import job_version
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.tables import Job
from cluster.startup.consensus_settings import release

from .anonymize_log import Pseudonymizer
from .bisect import TimeRange
from .condition_language import ConditionError, parse_condition
from .masked_checksums import masked_checksums
from .recorded_log import AppliedEntry, RecordedLog, StartingState, replay

METADATA_FILE = "incident.json"
FOLDER = "log"
ANONYMOUS_CLUSTER_ID = bytes(16)  # an anonymous cluster id
ENTRIES_AT_ONCE = 1_000
COMPRESSION = 6  # the highest level takes five times as long for no gain


class IncidentMetadata(Struct, frozen=True, kw_only=True):
    """An incident file's metadata. `until` is the condition, as for `quorate bisect`. Times are RFC
    3339. `release` wrote the file, and a reader must support feature level `level`."""

    until: str
    since: str
    to: str
    entries: int
    masked: bool
    release: str = ""
    level: int = 0


def export_incident(
    recorded_log: RecordedLog,
    until: str,
    time_range: TimeRange,
    output_path: Path,
    scratch: Path,
    masks: Pseudonymizer | None,
) -> IncidentMetadata:
    """Writes an incident file for a time range, unmasked if `masks` is None. Raises BackupError and
    OSError."""
    starts = [
        each for each in recorded_log.starts if each.at_ms <= time_range.from_ms
    ] or recorded_log.starts[:1]
    folder = scratch / FOLDER
    folder.mkdir()
    try:
        incident = _write(recorded_log, starts[-1], until, time_range, folder, masks)
    except ValueError as error:
        raise BackupError(
            f"the log recording was not exported: {error}; with --open, it is exported without "
            "masking payloads and user names"
        ) from error
    with tarfile.open(output_path, "w:gz", compresslevel=COMPRESSION) as tar:
        output_path.chmod(0o600)  # Before any data is written.
        note = msgspec.json.format(msgspec.json.encode(incident)) + b"\n"
        header = tarfile.TarInfo(METADATA_FILE)
        header.size = len(note)
        tar.addfile(header, io.BytesIO(note))
        for path in sorted(folder.iterdir()):
            tar.add(path, f"{FOLDER}/{path.name}", filter=_anonymised)
    return incident


def _anonymised(info: tarfile.TarInfo) -> tarfile.TarInfo:
    info.uid = info.gid = info.mtime = 0
    info.uname = info.gname = ""
    return info


def masked_condition(until: str, masks: Pseudonymizer) -> str:
    """Returns the condition with its name masked as in the file."""
    name = parse_condition(until).about.name
    return until.replace(name, masks.name(name))


class MaskedState:
    """A masked copy of a state, kept in step with the original."""

    def __init__(self, source: State, masks: Pseudonymizer) -> None:
        """Masks a snapshot of `source`. Raises ValueError if it cannot be masked."""
        self._source = source
        self._masks = masks
        self.chunks = [*snapshot.map_records(snapshot.dump(source), masks.of)]
        self.state = snapshot.load(self.chunks)
        masks.version_of = self._version
        masks.checksums_of = partial(masked_checksums, source, self.state)

    def masked(self, batch: Batch) -> Batch:
        """Returns the masked form of a batch that is about to be applied to the original."""
        return self._masks.batch(batch)

    def _version(self, job_id: int, version: int) -> int:
        """Translates a job version that a command expects, so that the check passes in the masked
        state too."""
        original_job, masked_job = (_job(state, job_id) for state in (self._source, self.state))
        if (
            original_job is None
            or masked_job is None
            or job_version(self._source, original_job) != version
        ):
            return version
        return job_version(self.state, masked_job)


class _IncidentWriter:
    """Writes the incident's state and log. With masking, it replays the masked log on a
    `MaskedState`, so that the digests match the file's content."""

    def __init__(self, folder: Path, state: State, masks: Pseudonymizer | None) -> None:
        self._folder = folder
        self._source = state
        self._masks = masks
        self._log = LogArchiveWriter(folder)
        self._buffered: list[tuple[int, int, bytes]] = []
        self._masked_state: MaskedState | None = None
        self._batch: Batch | None = None
        self.begun = False
        self.entries = 0

    def begin(self, index: int, at_ms: int) -> None:
        """Writes the starting state. Call it before the first entry of the range."""
        self.begun = True
        if self._masks is not None:
            self._masked_state = MaskedState(self._source, self._masks)
        chunks = (
            snapshot.dump(self._source) if self._masked_state is None else self._masked_state.chunks
        )
        _write_state(self._folder, self._source, chunks, index, at_ms)

    def observe(self, batch: Batch) -> None:
        """Prepares a batch for the file. Call it before applying the batch to the original
        state."""
        self._batch = batch if self._masked_state is None else self._masked_state.masked(batch)

    def append_entry(self, index: int) -> None:
        """Appends the prepared batch and its digest. Call it after applying the batch."""
        assert self._batch is not None
        state = self._source
        if self._masked_state is not None:
            state = self._masked_state.state
            apply(state, self._batch)
        self._buffered.append((index, state.digest, encode_batch(self._batch)))
        self.entries += 1
        if len(self._buffered) >= ENTRIES_AT_ONCE:
            self._flush()

    def _flush(self) -> None:
        self._log.append(self._buffered)
        self._buffered = []

    def close(self) -> None:
        if self._buffered:
            self._flush()
        self._log.close()


def _job(state: State, job_id: int) -> Job | None:
    dead = state.tables.dead.get(job_id)
    return state.tables.jobs.get(job_id) or (dead.job if dead is not None else None)


def _write(
    recorded_log: RecordedLog,
    start: StartingState,
    until: str,
    time_range: TimeRange,
    folder: Path,
    masks: Pseudonymizer | None,
) -> IncidentMetadata:
    state = start.load()
    copy = _IncidentWriter(folder, state, masks)
    if masks is not None:
        masks.tenants |= tenants(state)
        for _, _, entry in recorded_log.entries(start.index):
            if entry_time_ms(entry) > time_range.to_ms:
                break
            masks.learn_tenants(decode_batch(entry))
    since_ms = max(state.now_ms, start.at_ms)
    last_index = start.index

    def observe(step: AppliedEntry) -> None:
        nonlocal since_ms
        if not copy.begun and step.batch.now_ms >= time_range.from_ms:
            since_ms = state.now_ms or step.batch.now_ms
            copy.begin(last_index, since_ms)
        if copy.begun:
            copy.observe(step.batch)

    for step in replay(recorded_log, start, state, observe):
        if step.batch.now_ms > time_range.to_ms:
            break
        last_index = step.index
        if copy.begun:
            copy.append_entry(step.index)
    if not copy.entries:
        raise BackupError(
            f"the log in {recorded_log.where} has no entries in that time range: choose another "
            "time range"
        )
    copy.close()
    return IncidentMetadata(
        until=until if masks is None else masked_condition(until, masks),
        since=format_utc(since_ms),
        to=format_utc(state.now_ms),
        entries=copy.entries,
        masked=masks is not None,
        release=release(),
        level=state.level,
    )


def _write_state(
    folder: Path, state: State, chunks: Iterable[bytes], index: int, at_ms: int
) -> None:
    path = folder / STATE
    with path.open("wb") as file:
        write_snapshot_copy(file, ANONYMOUS_CLUSTER_ID, index, state.epoch, chunks)
    with path.open("rb") as file:
        manifest = Manifest(
            cluster_id=ANONYMOUS_CLUSTER_ID.hex(),
            node_id="",
            release="",
            index=index,
            term=state.epoch,
            created_ms=at_ms,
            jobs=len(state.tables.jobs),
            dead_letters=len(state.tables.dead),
            schedules=len(state.tables.schedules),
            has_history=False,
            parts={STATE: size_and_checksum(file)},
        )
        with (folder / f"full-{index:020d}-{at_ms:014d}.tar").open("wb") as tar_file:
            tar_file.writelines(stream_tar(manifest, {STATE: file}))
    path.unlink()


def unpack_incident(path: Path, scratch: Path) -> tuple[IncidentMetadata, Path]:
    """Extracts an incident file. Returns its metadata and the folder with its backup and log.
    Raises BackupError."""
    folder = scratch / FOLDER
    folder.mkdir()
    try:
        with tarfile.open(path, "r:gz") as tar:
            first = tar.next()
            if first is None or first.name != METADATA_FILE:
                raise BackupError(
                    f"{path} is not a log recording: create one with `quorate incident export`"
                )
            incident = msgspec.json.decode(_content(tar, first).read(), type=IncidentMetadata)
            for member in tar:
                if member.name == METADATA_FILE:
                    continue
                with (folder / Path(member.name).name).open("wb") as file:
                    part = _content(tar, member)
                    while chunk := part.read(CHUNK_BYTES):
                        file.write(chunk)
    except (tarfile.TarError, EOFError, OSError, msgspec.MsgspecError) as error:
        raise BackupError(
            f"{path} is not a log recording from `quorate incident export`, or is damaged: {error}"
        ) from error
    if incident.level > HIGHEST_LEVEL:
        raise BackupError(
            f"the log recording {path} was made by `quorate incident export` of release "
            f"{incident.release}, and uses features that this release ({release()}) does not "
            "know: install that release or a later one"
        )
    return incident, folder


def _content(tar: tarfile.TarFile, member: tarfile.TarInfo) -> Any:
    part = tar.extractfile(member)
    if part is None:
        raise BackupError(
            f"the log recording contains {member.name!r}, which is not a regular file: create "
            "the recording again with `quorate incident export`"
        )
    return part


# -- default incident condition --------------------------------------------------------------------
# Picks an incident's condition when the user gives none, based on long waits or failed jobs.

LONG_WAIT_MS = 10_000  # shorter waits are not a problem
SAMPLE_INTERVAL_MS = 5_000  # minimum time between samples, as each scans all jobs
SAMPLES = 60  # samples in a bounded range; in an open range the interval grows


class _Peaks:
    """The longest wait per queue and the dead letters per task, at the first sample and at their
    peak."""

    def __init__(self, state: State) -> None:
        self.first_waits, self.first_dead = _waits_ms(state), state.tables.dead.count_by_task()
        self.waits, self.dead = self.first_waits.copy(), self.first_dead.copy()

    def observe(self, state: State) -> None:
        self.waits |= _waits_ms(state)
        self.dead |= state.tables.dead.count_by_task()

    def worst_condition(self) -> str:
        """Returns a condition for the worst problem, preferring one that began within the range.
        Its threshold is halfway to the peak, so that a fix that helps only a little does not
        pass."""
        slow_queues = [queue for queue, ms in self.waits.most_common() if ms >= LONG_WAIT_MS]
        newly_slow = [queue for queue in slow_queues if self.first_waits[queue] < LONG_WAIT_MS]
        failing = (self.dead - self.first_dead).most_common(1)
        if failing and not newly_slow:
            ((task, increase),) = failing
            return f"failed({task}) > {self.first_dead[task] + increase // 2}"
        if not slow_queues:
            raise ConditionError(
                "`quorate incident export` found no problem to record, because no job waited "
                "long or failed in that time range: describe the problem, e.g. --until "
                "'workers(mail) < 3'"
            )
        queue = (newly_slow or slow_queues)[0]
        return f"oldest({queue}) > {(self.first_waits[queue] + self.waits[queue]) // 2_000}s"


def default_condition(recorded_log: RecordedLog, time_range: TimeRange) -> str:
    """Returns a condition that describes the worst problem in the range. Raises BackupError and
    ConditionError."""
    earlier_starts = [each for each in recorded_log.starts if each.at_ms <= time_range.from_ms]
    start = earlier_starts[-1] if earlier_starts else recorded_log.starts[0]
    state, peaks = start.load(), None
    began_ms = next_ms = 0.0
    for _ in replay(recorded_log, start, state):
        if state.now_ms > time_range.to_ms:
            break
        if state.now_ms < max(time_range.from_ms, next_ms):
            continue
        if peaks is None:
            peaks, began_ms = _Peaks(state), state.now_ms
        else:
            peaks.observe(state)
        end_ms = time_range.to_ms if time_range.to_ms < float("inf") else state.now_ms
        next_ms = state.now_ms + max(SAMPLE_INTERVAL_MS, (end_ms - began_ms) / SAMPLES)
    else:
        if peaks is not None:
            peaks.observe(state)
    if peaks is None:
        raise BackupError(
            f"the log in {recorded_log.where} has no entries in that time range: choose another "
            "time range"
        )
    return peaks.worst_condition()


def _waits_ms(state: State) -> Counter[str]:
    jobs, waits = state.tables.jobs, Counter[str]()
    for each in jobs.entries():
        if each.state == lifecycle.READY:
            queue = each.spec_row.spec.queue
            waits[queue] = max(waits[queue], state.now_ms - each.run_at_ms)
    return waits

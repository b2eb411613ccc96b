"""Writes and reads incident files: a starting state, the log after it, and the problem's
condition.

The file is an archive of a backup, its log and a note, so the code that reads backups can read
it.
"""

from __future__ import annotations

import io
import tarfile
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from cluster.backup import BackupError, Manifest
from cluster.backup.log_archive import KeptLog, stamp_ms, utc
from cluster.backup.manifest import STATE
from cluster.backup.tar_format import CHUNK_BYTES, measure, stream
from cluster.consensus import write_copy
from cluster.consensus_settings import release
from cluster.machine import snapshot
from cluster.machine.access.views import tenants
from cluster.machine.apply import apply
from cluster.machine.commands import Batch, decode_batch, encode_batch
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.job_changes import version_of
from cluster.machine.state import State
from cluster.machine.tables import Job

from .anonymize_log import Masks
from .bisect import Range
from .condition_language import ConditionError, parse_condition
from .recorded_log import RecordedLog, StartingState, Step, replay

NOTE = "incident.json"
FOLDER = "log"
NOBODY = bytes(16)  # an anonymous cluster id
ENTRIES_AT_ONCE = 1_000
COMPRESSION = 6  # the highest level takes five times as long for no gain


class Incident(Struct, frozen=True, kw_only=True):
    """An incident file's metadata. `until` is the condition, as for `quorate bisect`. Times are RFC
    3339. `release` wrote the file, and a reader must support feature level `level`."""

    until: str
    since: str
    to: str
    entries: int
    masked: bool
    release: str = ""
    level: int = 0


def export(
    record: RecordedLog, until: str, wanted: Range, into: Path, scratch: Path, masks: Masks | None
) -> Incident:
    """Writes an incident file for a time range, unmasked if `masks` is None. Raises BackupError and
    OSError."""
    start = [each for each in record.starts if each.at_ms <= wanted.from_ms] or record.starts[:1]
    folder = scratch / FOLDER
    folder.mkdir()
    try:
        incident = _write(record, start[-1], until, wanted, folder, masks)
    except ValueError as error:
        raise BackupError(
            f"the log recording was not exported: {error}; with --open, it is exported without "
            "masking payloads and user names"
        ) from error
    with tarfile.open(into, "w:gz", compresslevel=COMPRESSION) as tar:
        into.chmod(0o600)  # Before any data is written.
        note = msgspec.json.format(msgspec.json.encode(incident)) + b"\n"
        head = tarfile.TarInfo(NOTE)
        head.size = len(note)
        tar.addfile(head, io.BytesIO(note))
        for path in sorted(folder.iterdir()):
            tar.add(path, f"{FOLDER}/{path.name}", filter=_anonymised)
    return incident


def _anonymised(info: tarfile.TarInfo) -> tarfile.TarInfo:
    info.uid = info.gid = info.mtime = 0
    info.uname = info.gname = ""
    return info


def masked_condition(until: str, masks: Masks) -> str:
    """Returns the condition with its name masked as in the file."""
    name = parse_condition(until).about.name
    return until.replace(name, masks.name(name))


class MaskedState:
    """A masked copy of a state, kept in step with the original."""

    def __init__(self, source: State, masks: Masks) -> None:
        """Masks a snapshot of `source`. Raises ValueError if it cannot be masked."""
        self._source = source
        self._masks = masks
        self.chunks = [*snapshot.changed(snapshot.dump(source), masks.of)]
        self.state = snapshot.load(self.chunks)
        masks.version_of = self._version

    def masked(self, batch: Batch) -> Batch:
        """Returns the masked form of a batch that is about to be applied to the original."""
        return self._masks.batch(batch)

    def _version(self, job_id: int, version: int) -> int:
        """Translates a job version that a command expects, so that the check passes in the masked
        state too."""
        before, after = (_job(state, job_id) for state in (self._source, self.state))
        if before is None or after is None or version_of(self._source, before) != version:
            return version
        return version_of(self.state, after)


class _Copy:
    """Writes the incident's state and log. With masking, it replays the masked log on a
    `MaskedState`, so that the digests match the file's content."""

    def __init__(self, folder: Path, state: State, masks: Masks | None) -> None:
        self._folder = folder
        self._source = state
        self._masks = masks
        self._log = KeptLog(folder)
        self._buffered: list[tuple[int, int, bytes]] = []
        self._shadow: MaskedState | None = None
        self._batch: Batch | None = None
        self.begun = False
        self.entries = 0

    def begin(self, index: int, at_ms: int) -> None:
        """Writes the starting state. Call it before the first entry of the range."""
        self.begun = True
        if self._masks is not None:
            self._shadow = MaskedState(self._source, self._masks)
        chunks = snapshot.dump(self._source) if self._shadow is None else self._shadow.chunks
        _write_state(self._folder, self._source, chunks, index, at_ms)

    def observe(self, batch: Batch) -> None:
        """Prepares a batch for the file. Call it before applying the batch to the original
        state."""
        self._batch = batch if self._shadow is None else self._shadow.masked(batch)

    def take(self, index: int) -> None:
        """Appends the prepared batch and its digest. Call it after applying the batch."""
        assert self._batch is not None
        state = self._source
        if self._shadow is not None:
            state = self._shadow.state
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
    record: RecordedLog,
    start: StartingState,
    until: str,
    wanted: Range,
    folder: Path,
    masks: Masks | None,
) -> Incident:
    state = start.load()
    copy = _Copy(folder, state, masks)
    if masks is not None:
        masks.tenants |= tenants(state)
        for _, _, entry in record.entries(start.index):
            if stamp_ms(entry) > wanted.to_ms:
                break
            masks.learn_tenants(decode_batch(entry))
    since_ms = max(state.now_ms, start.at_ms)
    last = start.index

    def observe(step: Step) -> None:
        nonlocal since_ms
        if not copy.begun and step.batch.now_ms >= wanted.from_ms:
            since_ms = state.now_ms or step.batch.now_ms
            copy.begin(last, since_ms)
        if copy.begun:
            copy.observe(step.batch)

    for step in replay(record, start, state, observe):
        if step.batch.now_ms > wanted.to_ms:
            break
        last = step.index
        if copy.begun:
            copy.take(step.index)
    if not copy.entries:
        raise BackupError(
            f"the log in {record.where} has no entries in that time range: choose another "
            "time range"
        )
    copy.close()
    return Incident(
        until=until if masks is None else masked_condition(until, masks), since=utc(since_ms),
        to=utc(state.now_ms), entries=copy.entries, masked=masks is not None,
        release=release(), level=state.level,
    )  # fmt: skip


def _write_state(
    folder: Path, state: State, chunks: Iterable[bytes], index: int, at_ms: int
) -> None:
    path = folder / STATE
    with path.open("wb") as file:
        write_copy(file, NOBODY, index, state.epoch, chunks)
    with path.open("rb") as file:
        manifest = Manifest(
            cluster_id=NOBODY.hex(), node_id="", release="", index=index, term=state.epoch,
            created_ms=at_ms, jobs=len(state.tables.jobs), dead_letters=len(state.tables.dead),
            schedules=len(state.tables.schedules), has_history=False, parts={STATE: measure(file)},
        )  # fmt: skip
        with (folder / f"full-{index:020d}-{at_ms:014d}.tar").open("wb") as tar_file:
            tar_file.writelines(stream(manifest, {STATE: file}))
    path.unlink()


def unpack(path: Path, scratch: Path) -> tuple[Incident, Path]:
    """Extracts an incident file. Returns its metadata and the folder with its backup and log.
    Raises BackupError."""
    folder = scratch / FOLDER
    folder.mkdir()
    try:
        with tarfile.open(path, "r:gz") as tar:
            first = tar.next()
            if first is None or first.name != NOTE:
                raise BackupError(
                    f"{path} is not a log recording: create one with `quorate incident export`"
                )
            incident = msgspec.json.decode(_content(tar, first).read(), type=Incident)
            for member in tar:
                if member.name == NOTE:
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

LONG_MS = 10_000  # shorter waits are not a problem
SAMPLE_INTERVAL_MS = 5_000  # minimum time between samples, as each scans all jobs
SAMPLES = 60  # samples in a bounded range; in an open range the interval grows


class _Peaks:
    """The longest wait per queue and the dead letters per task, at the first sample and at their
    peak."""

    def __init__(self, state: State) -> None:
        self.first_waits, self.first_dead = _waits_ms(state), _dead(state)
        self.waits, self.dead = self.first_waits.copy(), self.first_dead.copy()

    def observe(self, state: State) -> None:
        self.waits |= _waits_ms(state)
        self.dead |= _dead(state)

    def worst_condition(self) -> str:
        """Returns a condition for the worst problem, preferring one that began within the range.
        Its threshold is halfway to the peak, so that a fix that helps only a little does not
        pass."""
        long = [queue for queue, ms in self.waits.most_common() if ms >= LONG_MS]
        new = [queue for queue in long if self.first_waits[queue] < LONG_MS]
        failing = (self.dead - self.first_dead).most_common(1)
        if failing and not new:
            ((task, more),) = failing
            return f"failed({task}) > {self.first_dead[task] + more // 2}"
        if not long:
            raise ConditionError(
                "`quorate incident export` found no problem to record, because no job waited "
                "long or failed in that time range: describe the problem, e.g. --until "
                "'workers(mail) < 3'"
            )
        queue = (new or long)[0]
        return f"oldest({queue}) > {(self.first_waits[queue] + self.waits[queue]) // 2_000}s"


def default_condition(record: RecordedLog, wanted: Range) -> str:
    """Returns a condition that describes the worst problem in the range. Raises BackupError and
    ConditionError."""
    before = [each for each in record.starts if each.at_ms <= wanted.from_ms]
    start = before[-1] if before else record.starts[0]
    state, worst = start.load(), None
    began_ms = next_ms = 0.0
    for _ in replay(record, start, state):
        if state.now_ms > wanted.to_ms:
            break
        if state.now_ms < max(wanted.from_ms, next_ms):
            continue
        if worst is None:
            worst, began_ms = _Peaks(state), state.now_ms
        else:
            worst.observe(state)
        end_ms = wanted.to_ms if wanted.to_ms < float("inf") else state.now_ms
        next_ms = state.now_ms + max(SAMPLE_INTERVAL_MS, (end_ms - began_ms) / SAMPLES)
    else:
        if worst is not None:
            worst.observe(state)
    if worst is None:
        raise BackupError(
            f"the log in {record.where} has no entries in that time range: choose another time "
            "range"
        )
    return worst.worst_condition()


def _waits_ms(state: State) -> Counter[str]:
    jobs, found = state.tables.jobs, Counter[str]()
    for each in jobs.entries():
        if each.state == lifecycle.READY:
            queue = each.spec_row.spec.queue
            found[queue] = max(found[queue], state.now_ms - each.run_at_ms)
    return found


def _dead(state: State) -> Counter[str]:
    return Counter(letter.job.spec_row.spec.name for letter in state.tables.dead.values())

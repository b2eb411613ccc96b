"""Serialises the state to a snapshot (`dump`) and rebuilds it (`load`).

`dump` runs in a forked child and only reads. Rows keep their order, and counts and timers are
rebuilt from the rows, so a restored replica behaves like one that replayed the log.
"""

import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from hashlib import blake2b
from typing import Any

import msgspec
from msgspec import Struct

from cluster.machine.base.cold_values import encode_with_values
from cluster.machine.base.forward_jumps import ForwardJump
from cluster.machine.base.snapshot_record_splitting import (
    DictRecords,
    DictRows,
    RecordsInParts,
    rows_of_dict,
    single_record,
)
from cluster.machine.base.table_protocols import RecordTable, Table
from cluster.machine.feature_level_support import (
    BASE_LEVEL,
    HIGHEST_LEVEL,
    LEVEL_5,
    unsupported_level_reason,
)
from cluster.machine.reducers.alerts.checkins import arm_loaded_checkins
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import arm_packed_keys
from cluster.machine.reducers.jobs.storage.snapshot import JobLoader, job_sections
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import REQUEST, UNIQUE, JobSpec
from cluster.machine.stored.jobs.storage.snapshot_columns import JOB_SECTIONS
from cluster.machine.stored.jobs.tables.keys import KeyRecord, PageEntry, UniqueRecord
from cluster.machine.stored.jobs.tables.links import Callbacks
from cluster.machine.stored.schedules.snapshot_format import (
    ScheduleEntry,
    schedule_entry,
    schedule_row,
)
from cluster.machine.stored.time.replicated_timers import BACKFILL, SCHEDULE
from cluster.machine.stored.workflows.rows import ItemAllowance, Workflow
from cluster.machine.tables import QueueRow, SpecRow, Tables, Totals
from cluster.utils.dict_cursor import ValuePositions
from cluster.utils.fast_zlib import compress, decompress

# -- format ----------------------------------------------------------------------------------------
# The snapshot format: length-prefixed MessagePack records of the form `[section, body]`.
#
# Fields are appended with defaults and never reordered. Standalone tables define their own record
# types.

FORMAT = 1
_TABLES = Tables().standalone
STANDALONE: dict[str, Any] = {
    section: table.record if isinstance(table, RecordTable) else list[table.row]  # type: ignore[name-defined]
    for section, table in _TABLES.items()
}
_FIRST = (
    "header",
    "queues",
    "specs",
    *JOB_SECTIONS,
    "dead",
    "workers",
    "calendars",
    "schedules",
    "requests",
    "uniques",
    "key_pages",
)
SECTIONS = (*_FIRST, *(section for section in STANDALONE if section not in _FIRST), "end")


class Header(Struct, array_like=True, gc=False):
    format: int
    now_ms: int
    epoch: int
    digest: int
    next_job_id: int
    next_worker_id: int
    next_schedule_id: int
    totals: Totals
    releases: str = ""
    missed: dict[str, int] = {}
    level: int = BASE_LEVEL
    awaits_incarnation: bool = False
    counts_from: int = 0
    first_own_id: int = 0
    setbacks: int = 0
    leaps: tuple[ForwardJump, ...] = ()
    version_gone: int = 0
    # Absent if a release before level 12 wrote the snapshot:
    attempts_from: int = 0  # 0: the same as `counts_from`
    tokens_from: int = 0
    next_token: int = 0
    # Written up to the last one that is set:
    first_id_of_level_13: int = 0
    stopped_at_level_13: bool = False  # from level 14 on
    public_id_secret: str = ""  # from level 14 on
    item_allowance: ItemAllowance | None = None  # from level 14 on


HEADER_FIELDS_OF_LEVEL_12 = Header.__struct_fields__.index("first_id_of_level_13")


class RequestEntry(Struct, array_like=True, gc=False):
    key: str
    fingerprint: int
    first: int
    count: int
    ids: list[int] | None
    expires_ms: int


class UniqueEntry(Struct, array_like=True, gc=False):
    key: str
    job_id: int
    expires_ms: int
    end: int = 0  # from level 9 on
    results: tuple[tuple[str, int], ...] = ()


RECORD_TYPES: dict[str, type] = {
    "header": Header,
    "queues": list[str],
    "specs": list[JobSpec],
    **JOB_SECTIONS,
    "schedules": list[ScheduleEntry],
    "requests": list[RequestEntry],
    "uniques": list[UniqueEntry],
    "key_pages": tuple[bool, PageEntry],  # True for unique keys, False for idempotency keys
    **STANDALONE,
    "end": int,
}

# -- writing and reading ---------------------------------------------------------------------------

RECORD_BYTES_MAX = 1 << 30
COMPRESSED = "compressed"  # From level 13 on, the body of such a record is another record.
COMPRESSED_BYTES_MIN = 64 << 10
_LENGTH = struct.Struct("<I")
_envelope = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])
_record_decoders: dict[str, msgspec.msgpack.Decoder[Any]] = {
    section: msgspec.msgpack.Decoder(RECORD_TYPES[section]) for section in SECTIONS
}

RecordEncoder = Callable[[RecordsInParts, Callable[[object], bytes]], Iterable[bytes]]


def dump(
    state: State, encode_all: RecordEncoder | None = None, *, compresses: bool = False
) -> Iterator[bytes]:
    """Yield the encoded state, one record at a time. `encode_all(records, encode)` may do the
    reading of each section."""
    sections = _sections_of(state)
    for section, table in state.tables.standalone.items():
        if len(table):
            sections[section] = [table.records_in_parts()]
    for section in sorted(sections, key=SECTIONS.index):
        for records in sections[section]:
            if not any(records.dicts):
                continue
            encode = partial(_compressed_record if compresses else _record, section)
            yield from map(encode, records) if encode_all is None else encode_all(records, encode)


def _sections_of(state: State) -> dict[str, list[RecordsInParts]]:
    """Return the runs of records of the sections that are not standalone tables."""
    tables = state.tables
    specs = ValuePositions(tables.specs)
    schedules = rows_of_dict(
        tables.schedules, lambda row: schedule_entry(row, row.id in state.needs_replan)
    )
    key_pages = [
        records
        for table in tables.key_tables.values()
        for records in table.page_records(is_unique=table is tables.uniques)
    ]
    return {
        "header": [single_record(_header(state))],
        "queues": [DictRows([tables.queues], lambda name, _: name)],
        "specs": [rows_of_dict(tables.specs, lambda row: row.spec)],
        **job_sections(tables.jobs, specs),
        "schedules": [schedules],
        "requests": [DictRecords([tables.requests.plain], _request_records)],
        "uniques": [DictRecords([tables.uniques.plain], _unique_records)],
        "key_pages": key_pages,
        "end": [single_record(FORMAT)],
    }


def _request_records(rows: dict[str, KeyRecord]) -> Iterator[list[RequestEntry]]:
    yield [
        RequestEntry(
            key=k,
            fingerprint=r.fingerprint,
            first=r.first,
            count=r.count,
            ids=r.ids,
            expires_ms=r.expires_ms,
        )
        for k, r in rows.items()
    ]


def _unique_records(rows: dict[str, UniqueRecord]) -> Iterator[list[UniqueEntry]]:
    yield [UniqueEntry(k, u.job_id, u.expires_ms, u.end, u.results) for k, u in rows.items()]


def _record(section: str, body: object) -> bytes:
    encoded = encode_with_values((section, body))
    return _LENGTH.pack(len(encoded)) + encoded


def _compressed_record(section: str, body: object) -> bytes:
    """A node keeps several snapshots, and the tracebacks of dead letters shrink to a small part of
    their size."""
    encoded = encode_with_values((section, body))
    if len(encoded) >= COMPRESSED_BYTES_MIN:
        return _record(COMPRESSED, compress(encoded, 1))
    return _LENGTH.pack(len(encoded)) + encoded


def _header(state: State) -> tuple[object, ...]:
    header = Header(
        format=FORMAT,
        now_ms=state.now_ms,
        epoch=state.epoch,
        digest=state.digest,
        next_job_id=state.next_job_id,
        next_worker_id=state.next_worker_id,
        next_schedule_id=state.next_schedule_id,
        totals=state.totals,
        releases=state.library_releases,
        missed=state.missed_occurrences,
        level=state.level,
        awaits_incarnation=state.awaits_incarnation,
        counts_from=state.versions_from,
        first_own_id=state.first_id_after_restore,
        setbacks=state.setbacks,
        leaps=state.forward_jumps,
        version_gone=state.max_deleted_version,
        attempts_from=state.attempts_from,
        tokens_from=state.tokens_from,
        next_token=state.next_token,
        first_id_of_level_13=state.first_id_of_level_13,
        stopped_at_level_13=state.stopped_at_level_13,
        public_id_secret=state.public_id_secret,
        item_allowance=state.item_allowance,
    )
    fields = msgspec.structs.astuple(header)
    while len(fields) > HEADER_FIELDS_OF_LEVEL_12 and not fields[-1]:
        fields = fields[:-1]
    return fields


def load(
    chunks: Iterable[bytes],
    highest_level: int = HIGHEST_LEVEL,
    spill: Callable[[State, int], None] | None = None,
) -> State:
    """Rebuild a state from a snapshot. Raises ValueError if a section is malformed or the feature
    level is too high. `spill(state, size)` is called after each record with its size, and may
    move the values that were loaded so far out of memory. It also becomes `State.spill`."""
    loader = SnapshotLoader(highest_level)
    if spill is not None:
        loader.partial_state.spill = spill
    for section, body, size in _sections(chunks):
        try:
            loader.load_record(section, body)
        except (ValueError, TypeError, KeyError, IndexError, OverflowError) as error:
            raise ValueError(f"snapshot section {section!r} is malformed: {error}") from error
        if spill is not None:
            spill(loader.partial_state, size)
    return loader.finish()


def map_records(chunks: Iterable[bytes], change: Callable[[Any, str], Any]) -> Iterator[bytes]:
    """Yield the snapshot with each record replaced by `change(record, section)`. Raises
    ValueError."""
    for section, body, _ in _sections(chunks):
        yield _record(section, change(body, section))


def read_digest(chunks: Iterable[bytes]) -> int:
    """Return the digest of the state that `load` would rebuild. Raises ValueError."""
    return read_header(chunks).digest


def read_header(chunks: Iterable[bytes]) -> Header:
    """Decode only the snapshot's header. Raises ValueError."""
    for section, body, _ in _sections(chunks):
        if section == "header":
            header: Header = body
            return header
        break
    raise ValueError("snapshot does not begin with its header")


def _sections(chunks: Iterable[bytes]) -> Iterator[tuple[str, Any, int]]:
    for record in _complete_records(chunks):
        section = "?"
        try:
            section, raw = _envelope.decode(record)
            if section == COMPRESSED:
                section, raw = _envelope.decode(decompress(msgspec.msgpack.decode(raw, type=bytes)))
            decoder = _record_decoders.get(section)
            if decoder is None:
                raise ValueError(
                    "the snapshot has an unknown section, probably written by a newer release"
                )
            body = decoder.decode(raw)
        except (msgspec.MsgspecError, ValueError, RecursionError, zlib.error) as error:
            raise ValueError(f"snapshot section {section!r} is malformed: {error}") from error
        yield section, body, len(raw)


def _complete_records(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Reassemble length-prefixed records from chunks of any size."""
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        start = 0
        while len(buffer) - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(buffer, start)
            if length > RECORD_BYTES_MAX:
                raise ValueError("snapshot record is longer than any that is written")
            body, end = start + _LENGTH.size, start + _LENGTH.size + length
            if len(buffer) < end:
                break
            yield bytes(memoryview(buffer)[body:end])
            start = end
        del buffer[:start]
    if buffer:
        raise ValueError("snapshot ends inside a record")


# -- loader ----------------------------------------------------------------------------------------
# Builds a new state from a snapshot, section by section.
#
# Timers are created last, when all rows exist. The loader refuses any inconsistency, because a
# replica that diverges is worse than a node that does not start.

SHARED_BYTES_MIN = 1_000


class SnapshotLoader:
    """Loads one snapshot. Call `load_record` for every section in order, and then `finish`. Both
    raise ValueError for invalid data, and `load_record` may also raise KeyError, IndexError,
    TypeError or OverflowError."""

    def __init__(self, highest_level: int) -> None:
        self._highest_level = highest_level
        self._state = self.partial_state = State()
        self._specs: list[SpecRow] = []
        self._jobs = JobLoader(self._state, self._specs)
        self._section = -1
        self._shared_by_digest: dict[bytes, Any] = {}
        self._section_loaders: dict[str, Callable[[Any], None]] = {
            "header": self._header,
            "queues": self._queues,
            "specs": self._intern,
            **self._jobs.sections,
            "schedules": self._schedules,
            "requests": self._requests,
            "uniques": self._uniques,
            "key_pages": self._key_page,
            **{name: table.load for name, table in self._state.tables.standalone.items()},
            "job_keys": partial(self._side_rows, self._state.tables.job_keys),
            "job_notes": partial(self._side_rows, self._state.tables.job_notes),
            "callbacks": self._callbacks,
            "workflows": self._workflows,
            "end": self._end,
        }

    def load_record(self, section: str, body: Any) -> None:
        position = SECTIONS.index(section)
        is_single = section in {"header", "end"}
        if position < self._section or (is_single and position == self._section):
            raise ValueError("the snapshot's section is out of order")
        if self._section < 0 and section != "header":
            raise ValueError("the snapshot's header must come first")
        self._section = position
        self._section_loaders[section](body)

    def finish(self) -> State:
        """Validate the loaded state, rebuild its counts and timers, and return it."""
        if self._section != len(SECTIONS) - 1:
            raise ValueError("snapshot ends early")
        self._jobs.check()
        self._find_running()
        self._state.tables.job_keys.count(self._state.tables)
        self._state.tables.stopping.count(self._state.tables)
        for schedule_id, workflow_id in self._state.tables.workflows.scheduled():
            self._state.tables.add_run(schedule_id, workflow_id)
        self._state.tables.count_tenants()
        self._state.tables.index_suspended()
        self._state.tables.declared_limits.rebuild()
        if self._state.level >= LEVEL_5:
            self._state.tables.load_idle_queues()
        try:
            self._arm_timers()
        except (KeyError, OverflowError) as error:
            raise ValueError(
                f"snapshot has a timer for a row that does not exist: {error!r}"
            ) from error
        return self._state

    def _header(self, header: Header) -> None:
        if header.format != FORMAT:
            raise ValueError(
                f"the snapshot has format {header.format}, but this release reads format {FORMAT}"
            )
        if too_new := unsupported_level_reason(header.level, self._highest_level):
            raise ValueError(too_new)
        if header.now_ms < 0:
            raise ValueError(f"the snapshot's time is {header.now_ms}, but it must not be negative")
        state = self._state
        state.now_ms, state.epoch, state.digest = header.now_ms, header.epoch, header.digest
        state.next_job_id = state.tables.warm.first_new_job = header.next_job_id
        state.next_worker_id = header.next_worker_id
        state.next_schedule_id = header.next_schedule_id
        state.totals = header.totals
        state.library_releases, state.missed_occurrences = header.releases, header.missed
        state.level = header.level
        state.awaits_incarnation = header.awaits_incarnation
        state.versions_from, state.first_id_after_restore = header.counts_from, header.first_own_id
        state.setbacks, state.forward_jumps = header.setbacks, header.leaps
        state.max_deleted_version = header.version_gone
        state.attempts_from = header.attempts_from or header.counts_from
        state.tokens_from, state.next_token = header.tokens_from, header.next_token
        state.first_id_of_level_13 = header.first_id_of_level_13
        state.stopped_at_level_13 = header.stopped_at_level_13
        state.public_id_secret = header.public_id_secret
        state.item_allowance = header.item_allowance
        state.timers.wheel.advance(state.now_ms)  # still empty, and costly to recreate

    def _queues(self, names: list[str]) -> None:
        for name in names:
            self._state.tables.queues[name] = QueueRow(name)

    def _intern(self, specs: list[JobSpec]) -> None:
        self._specs.extend(map(self._state.tables.intern_spec, specs))

    def _schedules(self, entries: list[ScheduleEntry]) -> None:
        state, add = self._state, self._state.timers.add
        for entry in entries:
            row = schedule_row(entry)
            state.tables.schedules[row.id] = row
            for name in row.plan.calendars:
                state.tables.calendars[name].users[row.id] = None
            if entry.timer:
                row.timer = add(row.next_fire_ms, SCHEDULE, [row.id])
            elif row.next_fire_ms:
                state.due_schedules[row.id] = None
            if entry.needs_replan:
                state.needs_replan[row.id] = None
            for backfill in row.waiting.backfills.values() if row.waiting is not None else ():
                if backfill.next_ms:
                    backfill.timer = add(backfill.next_ms, BACKFILL, [row.id])

    def _requests(self, entries: list[RequestEntry]) -> None:
        for r in entries:
            self._state.tables.requests[r.key] = KeyRecord(
                r.fingerprint, r.first, r.count, r.ids, r.expires_ms
            )
            self._state.timers.expire_key(REQUEST + r.key, r.expires_ms)

    def _side_rows(self, table: Table, rows: list[Any]) -> None:
        """Load rows that belong to jobs. They share the id objects of the jobs, to save memory."""
        jobs = self._state.tables.jobs.row_of_each([row.id for row in rows])
        table.load(
            row if job is None else msgspec.structs.replace(row, id=job.id)
            for row, job in zip(rows, jobs, strict=True)
        )

    def _shared[Frozen](self, value: Frozen) -> Frozen:
        """Return the first loaded value that equals this one. Many rows can share a definition
        with a large payload, and the snapshot has a copy for each."""
        encoded = encode_with_values(value)
        if len(encoded) < SHARED_BYTES_MIN:
            return value
        shared: Frozen = self._shared_by_digest.setdefault(blake2b(encoded).digest(), value)
        return shared

    def _callbacks(self, rows: list[Callbacks]) -> None:
        for row in rows:
            on_success, on_failure = self._shared(row.on_success), self._shared(row.on_failure)
            shared = msgspec.structs.replace(row, on_success=on_success, on_failure=on_failure)
            self._state.tables.callbacks.put(shared)

    def _workflows(self, rows: list[Workflow]) -> None:
        for row in rows:
            row.plans = tuple(map(self._shared, row.plans))
        self._state.tables.workflows.load(rows)

    def _uniques(self, entries: list[UniqueEntry]) -> None:
        holders = self._state.tables.jobs.row_of_each([u.job_id for u in entries])
        for u, job in zip(entries, holders, strict=True):
            if job is not None and job.extra is not None and job.extra.unique_key == u.key:
                u.key, u.job_id = job.extra.unique_key, job.id  # Share them, to save memory.
            self._state.tables.uniques[u.key] = UniqueRecord(
                u.job_id, u.expires_ms, u.end, u.results
            )
            if u.expires_ms:
                self._state.timers.expire_key(UNIQUE + u.key, u.expires_ms)

    def _key_page(self, record: tuple[bool, PageEntry]) -> None:
        is_unique, entry = record
        self._state.tables.key_tables[UNIQUE if is_unique else REQUEST].load_page(entry)

    def _end(self, version: int) -> None:
        pass

    def _find_running(self) -> None:
        """Fill in each worker's attempt numbers from the job rows, and check that both sides
        agree."""
        tables = self._state.tables
        running_count = 0
        for worker in tables.workers.values():
            for job_id in worker.running:
                job = tables.jobs.row(job_id)
                if job is None or job.state != lifecycle.RUNNING or job.worker_id != worker.id:
                    raise ValueError(
                        f"in the snapshot, worker {worker.id} holds job {job_id}, which is not "
                        "running on that worker"
                    )
                worker.running[job_id] = job.attempt
                running_count += 1
        if running_count != sum(queue.running for queue in tables.queues.values()):
            raise ValueError("snapshot has running jobs that no worker holds")

    def _arm_timers(self) -> None:
        """Create all timers. Their order does not matter, because due timers are sorted before they
        fire."""
        for key, expires_ms in self._state.tables.expiries():
            self._state.timers.expire_key(key, expires_ms)
        arm_packed_keys(self._state)
        arm_loaded_checkins(self._state)
        self._jobs.arm_timers()

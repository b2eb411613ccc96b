"""The snapshot format: length-prefixed MessagePack records of the form `[section, body]`.

Fields are appended with defaults and never reordered. Standalone tables define their own record
types.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from cluster.machine.base.reducer_registry import RecordTable
from cluster.machine.feature_level_support import BASE_LEVEL
from cluster.machine.jobs.storage.snapshot_columns import JOB_SECTIONS
from cluster.machine.schedules.snapshot_format import ScheduleEntry
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.tables import Tables, Totals
from cluster.machine.time.forward_jump_records import Leap

FORMAT = 1
_TABLES = Tables().standalone
PACKED = {section for section, table in _TABLES.items() if isinstance(table, RecordTable)}
STANDALONE: dict[str, Any] = {
    section: table.record if isinstance(table, RecordTable) else list[table.row]  # type: ignore[name-defined]
    for section, table in _TABLES.items()
}
_FIRST = (
    "header", "queues", "specs", *JOB_SECTIONS, "dead", "workers", "calendars", "schedules",
    "requests", "uniques",
)  # fmt: skip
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
    awaits_life: bool = False
    counts_from: int = 0
    first_own_id: int = 0
    setbacks: int = 0
    leaps: tuple[Leap, ...] = ()
    version_gone: int = 0
    # Written from level ISOLATION on:
    attempts_from: int = 0  # 0: the same as `counts_from`
    tokens_from: int = 0
    next_token: int = 0


HEADER_FIELDS_BEFORE_ISOLATION = Header.__struct_fields__.index("attempts_from")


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
    end: int = 0  # from level HOLDS on
    results: tuple[tuple[str, int], ...] = ()


BODIES: dict[str, type] = {
    "header": Header,
    "queues": list[str],
    "specs": list[JobSpec],
    **JOB_SECTIONS,
    "schedules": list[ScheduleEntry],
    "requests": list[RequestEntry],
    "uniques": list[UniqueEntry],
    **STANDALONE,
    "end": int,
}

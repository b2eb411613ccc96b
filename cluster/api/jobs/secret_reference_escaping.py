"""Escapes text that looks like a reference to a secret in the data that a durable function has
received, so that outside input cannot make a job read a secret.

A function decodes step results, events, answers and its own payload, so quoting them is not enough:
the function encodes them again when it passes them to `ctx.call` or begins again. The node has all
of that data in the function's records. If the data mentions a secret, text references to that
secret in the function's requests are quoted. Explicit references are not affected.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

import msgspec
from msgspec import Raw

from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.response_decryption import decrypt_payload
from cluster.api.access.secrets_for_jobs import granted_secret_names
from cluster.api.jobs.lookup_and_listing import parse_job_id
from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.snapshot_record_splitting import chunks_by_weight
from cluster.machine.durable.step_journal import Record
from cluster.machine.shared_value_types import JobSpec
from cluster.state_memory.spilling import load_spilled
from quorate.wire import durable as wire
from quorate.wire.parsing import stored_secret_references as references
from quorate.wire.schedule_logical_time import quote_placeholders

CACHED_JOBS_MAX = 256
CACHED_NAMES_MAX = 100


class _Scan(NamedTuple):
    """The cached names of the secrets that the first `length` step records of a durable function
    mention. `last` is the last of those records; if the function has another record in its place,
    the cache is outdated.
    """

    length: int
    last: Record
    names: frozenset[str]


_scans: OrderedDict[int, _Scan] = OrderedDict()


async def with_data_quoted(
    services: Services, spec: JobSpec, payload: ColdBytes, move: wire.Move
) -> wire.Move:
    """Escapes outside data in a durable function's request to call a job or to begin again: the
    `secret://` texts that came from data that the function received, and all placeholders of a
    run's time. `spec` and `payload` are those of the function's job.
    """
    text = bytes(move.value) if isinstance(move.value, Raw) else b""
    if b"{{" in text:
        text = quote_placeholders(text)
        move = msgspec.structs.replace(move, value=Raw(text))
    if not references.has_text_reference(text):
        return move
    names = _secret_names_in_payload(services, spec, decrypt_payload(services, bytes(payload)))
    names |= await _secret_names_in_records(services, parse_job_id(move.job_id))
    return msgspec.structs.replace(move, value=Raw(references.escape_refs_by_name(text, names)))


def _secret_names_in_payload(services: Services, spec: JobSpec, payload: bytes) -> set[str]:
    """Returns the secret names that the payload mentions but that were not expanded in it."""
    expanded = dict.fromkeys(granted_secret_names(services, spec, payload), b"")
    return references.mentioned_secret_names(references.fill_secrets(payload, expanded))


async def _secret_names_in_records(services: Services, job_id: int) -> set[str]:
    row = services.raft.state.tables.functions.find(job_id)
    records = () if row is None else row.records
    start, names = 0, set[str]()
    scan = _scans.pop(job_id, None)
    if scan is not None and scan.length <= len(records) and records[scan.length - 1] is scan.last:
        start, names = scan.length, {*scan.names}
    slicer = TimeSlicer(services.clock)
    for batch in chunks_by_weight(records[start:], lambda part: sum([each.size for each in part])):
        for record in await load_spilled(batch):
            await slicer.step()
            names |= references.mentioned_secret_names(
                decrypt_payload(services, bytes(record.value))
            )
    if records and len(names) <= CACHED_NAMES_MAX:
        _scans[job_id] = _Scan(len(records), records[-1], frozenset(names))
        if len(_scans) > CACHED_JOBS_MAX:
            _scans.popitem(last=False)
    return names

"""The stored form of the job of a rule or hook, and how it is decrypted and shown.

The state machine treats the field `job` as opaque bytes. It holds the job's definition as a JSON
object, in an envelope if the tenant is encrypted. From feature level 12 on, the object may have the
additional field `$options`, with options of the rule or hook itself.
"""

from __future__ import annotations

from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec import Raw, Struct

from cluster.actors.payloads.command_encryption import opened_row
from cluster.actors.payloads.encryption_envelopes import literal
from cluster.actors.services_for_api import Services
from cluster.api.errors import ProblemError, require_level
from cluster.api.hooks.webhook_body_parsing import lenient_json
from cluster.api.http.request_body_decoding import encode_json
from cluster.machine.event_rules import Rule
from cluster.machine.feature_level_support import ISOLATION
from cluster.machine.hooks import Hook
from quorate.wire.hooks import DeduplicateBy

OPTIONS = "$options"
Row = TypeVar("Row", Hook, Rule)

_fields = msgspec.json.Decoder(dict[str, Raw]).decode


class Options(Struct, frozen=True, omit_defaults=True):
    """`deduplicate_by` and `headers` belong to hooks, see `HookRequest`. `keys_per_queue` belongs
    to a rule that was stored with a key for some queues: the unique keys of its jobs must not match
    jobs in other queues. `queues` are the queues of that key: the options that tasks declare must
    not lead the rule's jobs, or their follow-ups, into others."""

    deduplicate_by: DeduplicateBy = "id"
    headers: bool = False
    keys_per_queue: bool = False
    queues: tuple[str, ...] = ()


class Stored(NamedTuple):
    definition: bytes
    options: Options


def stored_form(services: Services, definition: bytes, options: Options, needs: str) -> bytes:
    """Returns the value of the field `job`. If older members could not read the options, this
    raises ProblemError with a message that begins with `needs`."""
    if options != Options():
        require_level(services.raft.feature_level, ISOLATION, needs)
        definition = encode_json({**_fields(definition), OPTIONS: options})
    return literal(definition)


def decrypted(services: Services, row: Row) -> Row:
    """Returns the row with its encrypted fields readable. Raises KeyMissing."""
    return opened_row(services.data_keys, row, row.tenant)


def read_stored(row: Hook | Rule) -> Stored:
    """Reads the job of a decrypted row. Raises ProblemError if its key no longer exists."""
    if not row.job.startswith(b"{"):
        kind = type(row).__name__.lower()
        raise ProblemError(
            "conflict",
            f"The {kind} {row.name!r} was encrypted with a key that has been deleted. Store the "
            f"{kind} again, or delete it.",
        )
    if OPTIONS.encode() not in row.job:
        return Stored(row.job, Options())
    fields = _fields(row.job)
    options = msgspec.json.decode(fields.pop(OPTIONS, b"{}"), type=Options)
    return Stored(encode_json(fields), options)


def shown_job(row: Hook | Rule) -> tuple[dict[str, Any], Options]:
    """Returns the job and options of a decrypted row, for a response. One bad row must not break a
    list: earlier releases stored numbers such as 1e999, and a job that cannot be read is shown
    empty."""
    try:
        definition, options = read_stored(row)
        return lenient_json(definition), options
    except (ProblemError, ValueError, RecursionError):
        return {}, Options()

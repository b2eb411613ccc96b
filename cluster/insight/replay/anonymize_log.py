"""Masks private data in a state and its log consistently, so that the log still replays.

Payloads, outputs, messages, customer keys, secrets and the names of people and tenants are
replaced. Masking preserves lengths, equality and JSON syntax. Settings and the names of queues,
tasks and schedules are kept. A new field is masked unless it is listed here, or its type allows
only constants. `interpreted_texts` lists the parts of masked texts that the reducers need.
"""

import hashlib
import re
import secrets
from collections.abc import Callable, Iterable
from functools import cache
from itertools import chain, product, starmap
from typing import Any

import msgspec
from msgspec import Struct, inspect

from cluster.machine.commands import Batch, Unreadable, decode_command
from cluster.machine.stored.access.commands import AddKey
from cluster.machine.stored.audit.commands import NoteAct, Signed
from cluster.machine.stored.audit.rows import Entry
from cluster.machine.stored.cells.commands import CopyDirectory
from cluster.machine.stored.jobs.commands import ChangeJob, Remade
from cluster.machine.stored.jobs.requirements import RESOURCE_PREFIX, Wants, amount_of
from cluster.machine.stored.jobs.storage.snapshot_columns import NUMBER_FIELDS, split_payloads
from cluster.machine.stored.jobs.tables.keys import PageEntry
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.tenants.commands import CopyTenants, SetPayloadKey, SetQuotas
from cluster.machine.stored.tenants.tables import NO_TENANT
from cluster.machine.stored.tenants.task_names import task_owner
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.output_conditions import STORED_KEY
from quorate.wire.parsing.encoded_attributes import creator_tags, split_creator
from quorate.wire.parsing.worker_price_label import parse_price_micros

from . import interpreted_texts as kept

# Fields that stay unmasked, because they hold settings that the state machine or a reader needs.
UNMASKED_FIELDS = {
    "action", "calendars", "catchup", "comparison", "cron", "ended", "error_type", "fair_by",
    "gap", "kind", "lane", "missed", "names", "on", "on_holiday", "outcome", "outside", "overlap",
    "protocol", "queue", "queues", "release", "releases", "repeat", "role", "schedule_id",
    "schedule_ids", "scope", "signal", "status", "sticky_by", "strategy", "tasks", "timezone",
    "watch", "period", "served",
}  # fmt: skip
# Types whose `name` is that of a queue, a task, a kind of key or a calendar, and stays unmasked.
UNMASKED_NAME_TYPES = (
    "Breaker", "CalendarEntry", "Control", "DeleteCalendar", "JobKey", "JobSpec", "Limit", "Owed",
    "PutCalendar", "SetBreaker", "SetControl", "SetLimit", "LoweredLimit", "LimitScope",
    "AccountSpending", "KeyChange",
)  # fmt: skip
UNMASKED_TYPE_FIELDS = {("CorrectCost", "key"), ("ScheduleEntry", "id")} | {
    *((kind, "name") for kind in UNMASKED_NAME_TYPES),
    *(
        (kind, "reason")
        for kind in ("MissedRange", "ScheduleEvent", "PutSchedule", "PutLinkedSchedule")
    ),
    *((kind, "name") for kind in ("Cell", "Identity", "PutCell")),
    *((kind, "parent") for kind in ("Cell", "PutCell")),
    *((kind, "cell") for kind in ("Placement", "PlaceTenant")),
    *((kind, "cell") for kind in ("Split", "BeginSplit", "CancelSplit")),
    *(("ShardMap", field) for field in ("key", "cells")),
    ("ReplanSchedule", "reason"),
    ("PutOpenSchedule", "reason"),
    ("PutPipelineSchedule", "reason"),
}
TYPES_FIELDS = {"types", "payload_types", "output_types", "reply_types", "item_types", "owed_types"}
NUMERIC_FIELDS = {
    *NUMBER_FIELDS,
    ("MixedGroup", "priorities"),
    ("ResultPage", "offsets"),
    ("ShardMap", "buckets"),
}
# Prefixes of audit targets whose names stay unmasked.
UNMASKED_TARGET_PREFIXES = (
    "limit of queue ",
    "limit of task ",
    "queue ",
    "task ",
    "schedule ",
    "job ",
    "jobs ",
)

WORD = re.compile(rb'\\(?:u[0-9a-fA-F]{4}|.)|[^\s{}\[\]():,."\\*@-]+', re.DOTALL)
NON_ASCII = re.compile(r"[^\0-\x7f]+")
BETWEEN_SEPARATORS = re.compile(r"[^\x1d-\x1f;|]+")  # These join the parts of keys and contracts.
ESCAPED = b"\\"
LITERALS = frozenset((b"true", b"false", b"null", STORED_KEY.encode(), NO_TENANT.encode()))
LETTERS = b"abcdefghijklmnopqrstuvwxyz"
MIXED_CASE_LETTERS = LETTERS + LETTERS.upper()
DIGITS = b"123456789"
TO_LETTERS, TO_DIGITS = (
    bytes(some[byte % len(some)] for byte in range(256)) for some in (LETTERS, DIGITS)
)
SHORT_WORD_MAX = 12  # longer words are not checked for collisions
PSEUDONYM_TRIES = 16
FEISTEL_ROUNDS = 4


@cache
def _variable_fields(row_type: type[Struct]) -> list[str]:
    """Returns the fields that can hold private data. A masked enum or literal would not decode."""
    info = inspect.type_info(row_type)
    assert isinstance(info, inspect.StructType)
    return [field.name for field in info.fields if not _is_constant(field.type)]


def _is_constant(info: inspect.Type) -> bool:
    match info:
        case inspect.UnionType(types=parts) | inspect.TupleType(item_types=parts):
            return all(map(_is_constant, parts))
        case inspect.CollectionType(item_type=part) | inspect.Metadata(type=part):
            return _is_constant(part)
    return isinstance(info, inspect.LiteralType | inspect.EnumType | inspect.NoneType)


def _mask_groups(match: re.Match[str], mask: Callable[[str], str]) -> str:
    """Returns the matched text with its groups masked."""
    text = match.string
    for group in range(match.re.groups, 0, -1):
        if match[group]:
            text = text[: match.start(group)] + mask(match[group]) + text[match.end(group) :]
    return text


class Pseudonymizer:
    """Replaces words with pseudonyms under a random key, so that every export uses different
    ones."""

    def __init__(self, tenants: Iterable[str] = ()) -> None:
        """Sets up masking. `tenants` must be known before any name with their prefix, such as a
        queue's, is masked."""
        self.tenants = set(tenants)
        self.version_of: Callable[[int, int], int] = lambda job_id, version: version
        self.checksums_of: Callable[[Struct], dict[str, str]] = lambda command: {}
        self._checksums: dict[str, str] = {}  # of the last command with a repair decision
        self._key = secrets.token_bytes(32)
        self._short_pseudonyms: dict[bytes, bytes] = {}
        self._used_pseudonyms: set[bytes] = set()
        self._last_masked = b"", b""  # many jobs in a row often have the same payload

    def learn_tenants(self, batch: Batch) -> None:
        """Learns the names of the tenants that a batch creates."""
        for each in batch.commands:
            command: Any = each
            if isinstance(each, Signed):
                command = decode_command(msgspec.Raw(each.command))
            if isinstance(command, AddKey):
                self.tenants.add(command.key.tenant)
            elif isinstance(command, SetQuotas):
                self.tenants.add(command.tenant.name)
            elif isinstance(command, CopyDirectory):
                self.tenants.update(key.tenant for key in command.keys)
            elif isinstance(command, CopyTenants):
                self.tenants.update(record.name for record in command.records)
            elif isinstance(command, SetPayloadKey):
                self.tenants.add(command.tenant)

    def data(self, value: bytes) -> bytes:
        if value in kept.JOURNAL_CONSTANTS:
            return value
        if (end := kept.job_end_in(value)) is not None:
            end.error_message = self.of(end.error_message)
            end.output = msgspec.Raw(self.data(bytes(end.output)))
            end.output_types = self._mask_types(end.output_types)
            return msgspec.json.encode(end)
        if value != self._last_masked[0]:
            self._last_masked = value, WORD.sub(self._mask_word, value)
        return self._last_masked[1]

    def text(self, value: str) -> str:
        if (checksum := self._checksums.get(value)) is not None:
            return checksum
        if match := kept.ANY_TEXT.fullmatch(value):
            return _mask_groups(match, self.text)
        if creator := split_creator((value,))[1]:  # a tag that names a job's submitter
            return creator_tags(self.text(creator))[0]
        value = NON_ASCII.sub(self._mask_non_ascii, value)
        return BETWEEN_SEPARATORS.sub(lambda part: self.data(part[0].encode()).decode(), value)

    def _mask_non_ascii(self, match: re.Match[str]) -> str:
        """Replaces non-ASCII text with ASCII letters, preserving the number of characters."""
        return self._pseudonym(match[0].encode(errors="replace"), 0).decode()[: len(match[0])]

    def name(self, value: str) -> str:
        """Masks only the tenant prefix of a queue, task or schedule name."""
        if tenant := task_owner(value):
            return self.text(tenant) + value.removeprefix(tenant)
        tenant, dot, rest = value.partition(".")
        return f"{self.text(tenant)}.{rest}" if dot and tenant in self.tenants else value

    def _mask_word(self, match: re.Match[bytes]) -> bytes:
        word = match[0]
        if word in LITERALS or (word.startswith(ESCAPED) and len(word) == 2):
            return word
        if word.startswith(ESCAPED):
            return b"\\u0061"
        if len(word) > SHORT_WORD_MAX:
            return self._pseudonym(word, 0)
        pseudonym = self._short_pseudonyms.get(word)
        if pseudonym is None and word.isdigit():
            pseudonym = self._short_pseudonyms[word] = self._mask_number(word)
        if pseudonym is None:
            candidates = (self._pseudonym(word, attempt) for attempt in range(PSEUDONYM_TRIES))
            # fallback when most short words are taken
            fallbacks = map(bytes, product(MIXED_CASE_LETTERS, repeat=len(word)))
            unused = (
                each for each in chain(candidates, fallbacks) if each not in self._used_pseudonyms
            )
            pseudonym = next(unused, None) or self._pseudonym(word, 0)
            self._short_pseudonyms[word] = pseudonym
            self._used_pseudonyms.add(pseudonym)
        return pseudonym

    def _mask_number(self, word: bytes) -> bytes:
        """Maps a number to another with as many digits. Data often has whole ranges of numbers, so
        the mapping is a permutation: a Feistel network with cycle walking."""
        if len(word) > 1 and word.startswith(b"0"):
            return b"0" + self._mask_number(word[1:])
        lowest = 10 ** (len(word) - 1) if len(word) > 1 else 0
        count = 10 ** len(word) - lowest
        half = (count.bit_length() + 1) // 2
        value = int(word) - lowest
        while True:
            left, right = value >> half, value % (1 << half)
            for round_number in range(FEISTEL_ROUNDS):
                seed = b"%d %d %d" % (len(word), round_number, right)
                mixed = hashlib.blake2b(seed, digest_size=8, key=self._key).digest()
                left, right = right, left ^ (int.from_bytes(mixed) % (1 << half))
            value = left << half | right
            if value < count:
                return b"%d" % (value + lowest)

    def _pseudonym(self, word: bytes, attempt: int) -> bytes:
        size = min(len(word), 64)
        digest = hashlib.blake2b(
            word, digest_size=size, key=self._key, salt=b"%d" % attempt
        ).digest()
        characters = digest.translate(TO_DIGITS if word.isdigit() else TO_LETTERS)
        return (characters * (len(word) // size + 1))[: len(word)]

    def batch(self, batch: Batch) -> Batch:
        """Returns the masked batch. Raises ValueError if it has an unreadable command."""
        return Batch(batch.epoch, batch.now_ms, self.of(batch.commands), batch.setbacks)

    def of[T](self, value: T, field: str = "") -> T:
        """Returns a masked copy of `value`, which belongs to the field named `field`."""
        return self._mask_value(value, field in UNMASKED_FIELDS)  # type: ignore[no-any-return]

    def _mask_value(self, value: Any, is_unmasked: bool) -> Any:
        if isinstance(value, str):
            return self.name(value) if is_unmasked else self.text(value)
        if isinstance(value, bytes):
            return self.data(value)
        if isinstance(value, LimitSubject):
            return self._mask_subject(value)
        if isinstance(value, list | tuple):
            return type(value)([self._mask_value(each, is_unmasked) for each in value])
        if isinstance(value, dict):
            return {
                self._mask_value(k, is_unmasked): self._mask_value(each, is_unmasked)
                for k, each in value.items()
            }
        return self._mask_struct(value) if isinstance(value, Struct) else value

    def _mask_struct(self, row: Struct) -> Struct:
        if isinstance(row, Unreadable):
            raise ValueError(
                "a command in the Raft log cannot be decoded, so its private data cannot be "
                f"masked for the export: {row.why}"
            )
        if isinstance(row, PageEntry):
            return row.mapped(self.of)
        kind = type(row).__name__
        if getattr(row, "decision", None) or getattr(row, "decisions", None):
            self._checksums = self.checksums_of(row)
        changed: dict[str, Any] = {}
        for name in _variable_fields(type(row)):
            value = getattr(row, name)
            if isinstance(value, int | float | None) or (kind, name) in NUMERIC_FIELDS:
                continue
            changed[name] = self._mask_attribute(row, name, value)
        if isinstance(row, Signed):
            inner = decode_command(msgspec.Raw(row.command))
            changed["command"] = msgspec.msgpack.encode(self._mask_value(inner, False))
        if (payloads := split_payloads(row)) is not None:  # Mask equal payloads equally.
            changed["payloads"] = b"".join(map(self.data, payloads))
        if isinstance(row, Entry | NoteAct):
            changed["target"] = self._mask_target(row.target)
        if isinstance(row, Entry):
            changed |= {
                "before": self._mask_audit_value(row.before),
                "after": self._mask_audit_value(row.after),
            }
        if isinstance(row, WorkerSpec):
            changed["labels"] = dict(starmap(self._mask_label, row.labels.items()))
        if isinstance(row, Remade):
            changed["before"] = self.version_of(row.job_id, row.before)
        if isinstance(row, ChangeJob):
            changed["expected_version"] = self.version_of(row.job_id, row.expected_version)
        return msgspec.structs.replace(row, **changed)

    def _mask_attribute(self, row: Struct, name: str, value: Any) -> Any:
        if name in kept.BY_FIELD:
            return self._mask_form(kept.BY_FIELD[name], value)
        if name in TYPES_FIELDS:
            return self._mask_types(value)
        if isinstance(row, Wants) and name != "resources":
            return tuple(starmap(self._mask_label, value))
        if name == "name" and getattr(row, "kind", None) == "tenant":
            return self.text(value)
        is_unmasked = name in UNMASKED_FIELDS or (type(row).__name__, name) in UNMASKED_TYPE_FIELDS
        return self._mask_value(value, is_unmasked)

    def _mask_subject(self, subject: LimitSubject) -> LimitSubject:
        name = self.text(subject.name) if subject.kind == "tenant" else self.name(subject.name)
        return subject._replace(name=name, value=self.text(subject.value))

    def _mask_label(self, name: str, value: str) -> tuple[str, str]:
        """Keeps the amount of a resource, and masks its name as in the jobs that need it."""
        if name.startswith(RESOURCE_PREFIX) and amount_of(value):
            return RESOURCE_PREFIX + self.text(name.removeprefix(RESOURCE_PREFIX)), value
        if name in kept.NAME_LABELS or (name in kept.PRICE_LABELS and parse_price_micros(value)):
            return name, value
        return self._mask_form(kept.LABEL_NAME, name), self.text(value)

    def _mask_form(self, form: re.Pattern[str], value: str) -> str:
        match = form.fullmatch(value)
        return self.text(value) if match is None else _mask_groups(match, self.text)

    def _mask_types(self, value: Any) -> Any:
        if isinstance(value, list | tuple):
            return type(value)(map(self._mask_types, value))
        if isinstance(value, dict):
            return {self._mask_types(types): offsets for types, offsets in value.items()}
        if value is None:
            return None
        return kept.TYPES_TOKEN.sub(lambda token: token[1] or self.text(token[0]), value)

    def _mask_target(self, target: str) -> str:
        kind = next((each for each in UNMASKED_TARGET_PREFIXES if target.startswith(each)), None)
        return self.text(target) if kind is None else kind + self.name(target.removeprefix(kind))

    def _mask_audit_value(self, value: bytes) -> bytes:
        """Masks a value of the audit trail, keeping its field names, numbers and booleans."""
        decoded = msgspec.json.decode(value)
        if not isinstance(decoded, dict):
            return self.data(value)
        return msgspec.json.encode(
            {key: self._mask_field(key, each) for key, each in decoded.items()}
        )

    def _mask_field(self, key: str, value: Any) -> Any:
        # a checksum could confirm a guessed text
        if key.endswith("crc32") and isinstance(value, int):
            return int(self._mask_number(b"%d" % value))
        return (
            value
            if isinstance(value, int | float)
            else self._mask_value(value, key in UNMASKED_FIELDS)
        )

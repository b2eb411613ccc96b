"""Masks private data in a state and its log consistently, so that the log still replays.

Payloads, outputs, messages, customer keys, secrets and the names of people and tenants are
replaced. Masking preserves lengths, equality and JSON syntax. Settings and the names of queues,
tasks and schedules are kept. A new field is masked unless it is listed here.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Callable, Iterable
from itertools import chain, product
from typing import Any, TypeVar

import msgspec
from msgspec import Struct

from cluster.machine.access.api_keys import AddKey
from cluster.machine.access.payload_encryption_keys import SetPayloadKey
from cluster.machine.access.tenants import SetQuotas
from cluster.machine.audit.trail import Entry, NoteAct, Signed
from cluster.machine.cells import CopyDirectory
from cluster.machine.commands import Batch, Unreadable, decode_command
from cluster.machine.jobs.commands import ChangeJob, Remade
from cluster.machine.jobs.created_by_tag import MARK
from cluster.machine.jobs.storage.snapshot_columns import NUMBER_FIELDS, joined_payloads

T = TypeVar("T")

# Fields that stay unmasked, because they hold settings that the state machine or a reader needs.
OPEN = {
    "action", "calendars", "catchup", "comparison", "cron", "ended", "error_type", "fair_by",
    "gap", "kind", "lane", "missed", "names", "on", "on_holiday", "outcome", "outside", "overlap",
    "protocol", "queue", "queues", "release", "releases", "repeat", "role", "schedule_id",
    "schedule_ids", "scope", "signal", "status", "sticky_by", "strategy", "tasks", "timezone",
    "watch",
}  # fmt: skip
# Types whose `name` is that of a queue, a task, a kind of key or a calendar, and stays unmasked.
NAMED = (
    "Breaker", "CalendarEntry", "Control", "DeleteCalendar", "JobKey", "JobSpec", "Limit", "Owed",
    "PutCalendar", "SetBreaker", "SetControl", "SetLimit",
)  # fmt: skip
OPEN_IN = {("CorrectCost", "key"), ("MoveIncident", "to"), ("ScheduleEntry", "id")} | {
    *((kind, "name") for kind in NAMED),
    *((kind, "reason") for kind in ("Missed", "ScheduleEvent", "PutSchedule", "PutLinkedSchedule")),
    *((kind, "name") for kind in ("Cell", "Identity", "PutCell")),
    *((kind, "parent") for kind in ("Cell", "PutCell")),
    *((kind, "cell") for kind in ("Placement", "PlaceTenant")),
    *((kind, "cell") for kind in ("Split", "BeginSplit", "CancelSplit")),
    ("Split", "stage"),
    ("ReplanSchedule", "reason"),
    ("PutOpenSchedule", "reason"),
    ("PutPipelineSchedule", "reason"),
}
NO_TEXT = {*NUMBER_FIELDS, ("MixedGroup", "priorities")}
# Prefixes of audit targets whose names stay unmasked.
SHOWN = ("limit of queue ", "limit of task ", "queue ", "task ", "schedule ", "job ", "jobs ")

WORD = re.compile(rb'\\(?:u[0-9a-fA-F]{4}|.)|[^\s{}\[\]():,."\\*-]+', re.DOTALL)
FOREIGN = re.compile(r"[^\0-\x7f]+")
TEMPLATE = re.compile(r"(template:)(.+)(@\d+)")
ESCAPED = b"\\"
LITERALS = frozenset((b"true", b"false", b"null"))
LETTERS = b"abcdefghijklmnopqrstuvwxyz"
CAPITALS = LETTERS + LETTERS.upper()
DIGITS = b"123456789"
TO_LETTERS, TO_DIGITS = (
    bytes(some[byte % len(some)] for byte in range(256)) for some in (LETTERS, DIGITS)
)
SHORT = 12  # longer words are not checked for collisions
TRIES = 16
ROUNDS = 4


class Masks:
    """Replaces words with pseudonyms under a random key, so that every export uses different
    ones."""

    def __init__(self, tenants: Iterable[str] = ()) -> None:
        """Sets up masking. `tenants` must be known before any name with their prefix, such as a
        queue's, is masked."""
        self.tenants = set(tenants)
        self.version_of: Callable[[int, int], int] = lambda job_id, version: version
        self._key = secrets.token_bytes(32)
        self._short: dict[bytes, bytes] = {}
        self._taken: set[bytes] = set()
        self._last = b"", b""  # many jobs in a row often have the same payload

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
            elif isinstance(command, SetPayloadKey):
                self.tenants.add(command.tenant)

    def data(self, value: bytes) -> bytes:
        if value != self._last[0]:
            self._last = value, WORD.sub(self._replaced, value)
        return self._last[1]

    def text(self, value: str) -> str:
        if value.startswith(MARK):  # a tag that names a job's submitter
            return MARK + self.text(value.removeprefix(MARK))
        # a tag with a job's template and version
        if (made := TEMPLATE.fullmatch(value)) is not None:
            return f"{made[1]}{self.text(made[2])}{made[3]}"
        return self.data(FOREIGN.sub(self._ascii, value).encode()).decode()

    def _ascii(self, found: re.Match[str]) -> str:
        """Replaces non-ASCII text with ASCII letters, preserving the number of characters."""
        return self._pseudonym(found[0].encode(errors="replace"), 0).decode()[: len(found[0])]

    def name(self, value: str) -> str:
        """Masks only the tenant prefix of a queue, task or schedule name."""
        tenant, dot, rest = value.partition(".")
        return f"{self.text(tenant)}.{rest}" if dot and tenant in self.tenants else value

    def _replaced(self, found: re.Match[bytes]) -> bytes:
        word = found[0]
        if word in LITERALS or (word.startswith(ESCAPED) and len(word) == 2):
            return word
        if word.startswith(ESCAPED):
            return b"\\u0061"
        if len(word) > SHORT:
            return self._pseudonym(word, 0)
        known = self._short.get(word)
        if known is None and word.isdigit():
            known = self._short[word] = self._number(word)
        if known is None:
            tried = (self._pseudonym(word, turn) for turn in range(TRIES))
            # fallback when most short words are taken
            left = map(bytes, product(CAPITALS, repeat=len(word)))
            free = (each for each in chain(tried, left) if each not in self._taken)
            known = next(free, None) or self._pseudonym(word, 0)
            self._short[word] = known
            self._taken.add(known)
        return known

    def _number(self, word: bytes) -> bytes:
        """Maps a number to another with as many digits. Data often has whole ranges of numbers, so
        the mapping is a permutation: a Feistel network with cycle walking."""
        if len(word) > 1 and word.startswith(b"0"):
            return b"0" + self._number(word[1:])
        least = 10 ** (len(word) - 1) if len(word) > 1 else 0
        count = 10 ** len(word) - least
        half = (count.bit_length() + 1) // 2
        value = int(word) - least
        while True:
            left, right = value >> half, value % (1 << half)
            for turn in range(ROUNDS):
                seed = b"%d %d %d" % (len(word), turn, right)
                mixed = hashlib.blake2b(seed, digest_size=8, key=self._key).digest()
                left, right = right, left ^ (int.from_bytes(mixed) % (1 << half))
            value = left << half | right
            if value < count:
                return b"%d" % (value + least)

    def _pseudonym(self, word: bytes, turn: int) -> bytes:
        size = min(len(word), 64)
        made = hashlib.blake2b(word, digest_size=size, key=self._key, salt=b"%d" % turn).digest()
        some = made.translate(TO_DIGITS if word.isdigit() else TO_LETTERS)
        return (some * (len(word) // size + 1))[: len(word)]

    def batch(self, batch: Batch) -> Batch:
        """Returns the masked batch. Raises ValueError if it has an unreadable command."""
        return Batch(batch.epoch, batch.now_ms, self.of(batch.commands), batch.setbacks)

    def of(self, value: T, field: str = "") -> T:
        """Returns a masked copy of `value`, which belongs to the field named `field`."""
        return self._of(value, field in OPEN)  # type: ignore[no-any-return]

    def _of(self, value: Any, is_open: bool) -> Any:
        if isinstance(value, str):
            return self.name(value) if is_open else self.text(value)
        if isinstance(value, bytes):
            return self.data(value)
        if isinstance(value, list | tuple):
            return type(value)([self._of(each, is_open) for each in value])
        if isinstance(value, dict):
            return {self._of(k, is_open): self._of(each, is_open) for k, each in value.items()}
        return self._struct(value) if isinstance(value, Struct) else value

    def _struct(self, row: Struct) -> Struct:
        if isinstance(row, Unreadable):
            raise ValueError(
                "a command in the Raft log cannot be decoded, so its private data cannot be "
                f"masked for the export: {row.why}"
            )
        kind = type(row).__name__
        changed: dict[str, Any] = {}
        for name in row.__struct_fields__:
            value = getattr(row, name)
            if isinstance(value, int | float | None) or (kind, name) in NO_TEXT:
                continue
            changed[name] = self._of(value, name in OPEN or (kind, name) in OPEN_IN)
        if isinstance(row, Signed):
            inner = decode_command(msgspec.Raw(row.command))
            changed["command"] = msgspec.msgpack.encode(self._of(inner, False))
        if (payloads := joined_payloads(row)) is not None:  # Mask equal payloads equally.
            changed["payloads"] = b"".join(map(self.data, payloads))
        if isinstance(row, Entry | NoteAct):
            changed["target"] = self._target(row.target)
        if isinstance(row, Entry):
            changed |= {
                "before": self._mask_audit_value(row.before),
                "after": self._mask_audit_value(row.after),
            }
        if isinstance(row, Remade):
            changed["before"] = self.version_of(row.job_id, row.before)
        if isinstance(row, ChangeJob):
            changed["expected_version"] = self.version_of(row.job_id, row.expected_version)
        return msgspec.structs.replace(row, **changed)

    def _target(self, target: str) -> str:
        kind = next((each for each in SHOWN if target.startswith(each)), None)
        return self.text(target) if kind is None else kind + self.name(target.removeprefix(kind))

    def _mask_audit_value(self, value: bytes) -> bytes:
        """Masks a value of the audit trail, keeping its field names, numbers and booleans."""
        shown = msgspec.json.decode(value)
        if not isinstance(shown, dict):
            return self.data(value)
        return msgspec.json.encode({key: self._field(key, each) for key, each in shown.items()})

    def _field(self, key: str, value: Any) -> Any:
        # a checksum could confirm a guessed text
        if key.endswith("crc32") and isinstance(value, int):
            return int(self._number(b"%d" % value))
        return value if isinstance(value, int | float) else self._of(value, key in OPEN)

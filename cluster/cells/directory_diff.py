"""Compares two copies of the directory, and turns their differences into commands.

The rows are spread over 256 buckets by their names, and each bucket has a checksum. A cell sends
its checksums to `home`, which returns the rows of the buckets that differ. Neither side keeps a
history of changes, so the same exchange works after a restart, an outage or a restore.

For API keys and sign-ons `home` is always right. For cells and placements the higher version wins,
and the cell returns its newer rows with its next request.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from cluster.machine import cells as tables
from cluster.machine import views
from cluster.machine.access import views as access_views
from cluster.machine.access.api_keys import Key
from cluster.machine.access.trusted_sso_issuers import SignOn
from cluster.machine.base.yielding_generators import Steps
from cluster.machine.cells import Cell, CopyDirectory, Placement, Urls
from cluster.machine.state import State

BUCKETS = 256
ANSWER_ROWS = 5_000  # An answer takes no further bucket once it has this many rows.
COMMAND_ROWS = 1_000
HASHED_AT_ONCE = 200
_CHECKSUMS = struct.Struct(f"<{BUCKETS}Q")
_encode = msgspec.msgpack.Encoder().encode

Row = Cell | Placement | Key | SignOn


class SyncRequest(Struct):
    """What a cell sends to `home`. `cell` is its own row, and `urls` are the present addresses of
    its nodes. `receipt` is that of the last answer that the cell has committed completely. `cells`
    and `placements` are the rows in which the cell is ahead of `home`."""

    cell: Cell
    urls: Urls
    checksums: Annotated[bytes, Meta(min_length=_CHECKSUMS.size, max_length=_CHECKSUMS.size)]
    receipt: str = ""
    cells: Annotated[list[Cell], Meta(max_length=tables.NUMBER_MAX + 1)] = []
    placements: Annotated[list[Placement], Meta(max_length=COMMAND_ROWS)] = []


class SyncAnswer(Struct):
    """All of `home`'s rows in `buckets`. `receipt` names the version of the directory, and is empty
    if further buckets differ. `admin` is a permanent admin key, without which the table of keys
    would be invalid in the middle of a copy."""

    buckets: list[int] = []
    cells: list[Cell] = []
    placements: list[Placement] = []
    keys: list[Key] = []
    sign_ons: list[SignOn] = []
    admin: Key | None = None
    receipt: str = ""
    is_confirmed: bool = True


class Difference(Struct):
    """The commands that bring a cell up to date, and the rows in which it is ahead of `home`."""

    commands: list[CopyDirectory]
    cells: list[Cell]
    placements: list[Placement]


def name_of(row: Row) -> str:
    if isinstance(row, Key):
        return row.id
    return row.tenant if isinstance(row, Placement) else row.name


def bucket_of(row: Row) -> int:
    """Return a row's bucket. A tenant's keys share the bucket of its placement, so a cell never
    gets a key before it knows where the tenant lives."""
    name = row.tenant if isinstance(row, Key) and row.tenant else name_of(row)
    return zlib.crc32(name.encode()) % BUCKETS


class Directory:
    """The rows of one state's directory by bucket, as they were at the last `refresh`.

    `generation` grows whenever `refresh` finds that the directory may have changed.
    """

    def __init__(self) -> None:
        self.generation = 0
        self._mark: object = None
        self._known: dict[type, dict[str, Any]] = {Cell: {}, Placement: {}, Key: {}, SignOn: {}}
        self._buckets: list[dict[tuple[type, str], Row]] = [{} for _ in range(BUCKETS)]
        self._checksums = [0] * BUCKETS

    @property
    def checksums(self) -> bytes:
        return _CHECKSUMS.pack(*self._checksums)

    def refresh(self, state: State) -> Steps[None]:
        """Take over the state's rows. Only the rows that changed are hashed again. The caller must
        not use this object from another task until the generator has ended."""
        keys = views.keys(state)
        sign_ons = {row.name: row for row in access_views.sign_ons(state).rows()}
        mark = keys.mark  # It is also replaced when a cell or a placement changes.
        if mark is self._mark and sign_ons == self._known[SignOn]:
            return
        self._mark = None  # The next call starts again if this one is cancelled.
        current: dict[type, dict[str, Any]] = {
            Cell: {row.name: row for row in tables.cells(state).rows()},
            Placement: {row.tenant: row for row in tables.placements(state).rows()},
            Key: {row.id: row for row in keys.rows()},
            SignOn: sign_ons,
        }
        for kind, rows in current.items():
            known = self._known[kind]
            changed = [name for name, row in rows.items() if known.get(name) is not row]
            for count, name in enumerate(chain(changed, known.keys() - rows.keys()), 1):
                self._replace(kind, name, rows.get(name))
                if count % HASHED_AT_ONCE == 0:
                    yield
        self._mark = mark
        self.generation += 1

    def _replace(self, kind: type, name: str, new: Row | None) -> None:
        if (old := self._known[kind].pop(name, None)) is not None:
            del self._buckets[self._toggle(old)][kind, name]
        if new is not None:
            self._buckets[self._toggle(new)][kind, name] = self._known[kind][name] = new

    def _toggle(self, row: Row) -> int:
        """Add a row to the checksum of its bucket, or take it out again. Return the bucket."""
        bucket = bucket_of(row)
        digest = hashlib.blake2b(_encode((type(row).__name__, row)), digest_size=8).digest()
        self._checksums[bucket] ^= int.from_bytes(digest)
        return bucket

    def answer(self, checksums: bytes, receipt: str) -> SyncAnswer:
        """Return the rows that a cell with these checksums lacks. This runs in `home`."""
        answer, size = SyncAnswer(receipt=receipt), 0
        lists: dict[type, list[Any]] = {
            Cell: answer.cells,
            Placement: answer.placements,
            Key: answer.keys,
            SignOn: answer.sign_ons,
        }
        for bucket, theirs in enumerate(_CHECKSUMS.unpack(checksums)):
            if theirs == self._checksums[bucket]:
                continue
            if size >= ANSWER_ROWS:
                answer.receipt = ""
                break
            answer.buckets.append(bucket)
            size += len(self._buckets[bucket])
            for row in self._buckets[bucket].values():
                lists[type(row)].append(row)
        if answer.buckets:
            admins = (key for key in self._known[Key].values() if key.is_lasting_admin)
            answer.admin = next(admins, None)
        return answer

    def difference(self, answer: SyncAnswer) -> Difference:
        """Compare `home`'s answer with this copy. This runs in the other cells."""
        rows: Iterable[Row] = chain(answer.cells, answer.placements, answer.keys, answer.sign_ons)
        theirs = {(type(row), name_of(row)): row for row in rows}
        ours = {at: row for bucket in answer.buckets for at, row in self._buckets[bucket].items()}
        new: dict[type, list[Any]] = {Cell: [], Placement: [], Key: [], SignOn: []}
        left: dict[type, list[Any]] = {Cell: [], Placement: [], Key: [], SignOn: []}
        for at, row in theirs.items():
            if _replaces(row, ours.get(at)):
                new[type(row)].append(row)
        for at, row in ours.items():
            is_versioned = isinstance(row, Cell | Placement)
            if at not in theirs or (is_versioned and _replaces(row, theirs[at])):
                left[type(row)].append(row)
        commands = [CopyDirectory(cells=part) for part in _parts(new[Cell])]
        # Placements come before keys, so that no key is ever routed to its tenant's former cell.
        commands += [CopyDirectory(placements=part) for part in _parts(new[Placement])]
        admin = () if answer.admin is None else (answer.admin,)
        revoked = [key.id for key in left[Key]]
        commands += [CopyDirectory(keys=admin, revoked=part) for part in _parts(revoked)]
        commands += [CopyDirectory(keys=(*admin, *part)) for part in _parts(new[Key])]
        if new[SignOn] or left[SignOn]:
            kept = {**self._known[SignOn], **{row.name: row for row in new[SignOn]}}
            sign_ons = tuple(row for row in kept.values() if row not in left[SignOn])
            commands.append(CopyDirectory(sign_ons=sign_ons))
        return Difference(commands, left[Cell], left[Placement])


def _replaces(row: Any, old: Any) -> bool:
    if old is None:
        return True
    return bool(row.version > old.version if isinstance(row, Cell | Placement) else row != old)


def _parts(rows: list[Any]) -> Iterator[tuple[Any, ...]]:
    return (tuple(rows[at : at + COMMAND_ROWS]) for at in range(0, len(rows), COMMAND_ROWS))


def news_in(state: State, request: SyncRequest) -> CopyDirectory | None:
    """Return the command with which `home` stores the rows in which a cell is ahead, if any."""
    cells, placements = tables.cells(state), tables.placements(state)
    reported = (request.cell, *request.cells)
    command = CopyDirectory(
        tuple(row for row in reported if _replaces(row, cells.find(row.name))),
        tuple(row for row in request.placements if _replaces(row, placements.find(row.tenant))),
    )
    return command if command.cells or command.placements else None

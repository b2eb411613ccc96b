"""The criteria of a job search that concern single jobs: unique key, limit keys and dates."""

import re
from collections.abc import Iterable
from typing import Annotated, Protocol

from msgspec import Meta, Struct

from quorate.wire.parsing.encoded_attributes import given_key

END_MS = 1 << 53
BoundMs = Annotated[int, Meta(ge=0, le=END_MS)]
ALWAYS = (0, END_MS)
_LEADING_ID = re.compile(r"[1-9][0-9]{0,17}(?![^\W_])")


class NamedValue(Protocol):
    @property
    def name(self) -> str: ...
    @property
    def value(self) -> str: ...


def leading_id(key: str) -> int:
    """Return the id with which a child's key begins, such as 17 for `17/resize`, or else 0."""
    found = _LEADING_ID.match(key)
    return int(found[0]) if found else 0


class Origins(Struct, frozen=True, gc=False):
    """A job's key must begin with one of these ids, or the job was created at one of the times."""

    parent_ids: frozenset[int]
    times_ms: frozenset[int]

    def fits(self, queue: str, stored_key: str, created_ms: int) -> bool:
        if created_ms in self.times_ms:
            return True
        return bool(stored_key) and leading_id(given_key(queue, stored_key)) in self.parent_ids


class KeysAndDates(Struct, frozen=True, gc=False):
    """A job must have this unique key (if any) and all these limit keys. The ranges of time include
    their start and exclude their end."""

    unique_key: str = ""
    limit_keys: tuple[tuple[str, str], ...] = ()
    created: tuple[BoundMs, BoundMs] = ALWAYS
    finished: tuple[BoundMs, BoundMs] = ALWAYS
    origins: Origins | None = None

    def fits(self, queue: str, stored_key: str, created_ms: int, finished_ms: int) -> bool:
        """Check all but the limit keys. `finished_ms` is 0 for a job that has not finished."""
        return (
            self.created[0] <= created_ms < self.created[1]
            and (
                self.finished == ALWAYS or (self.finished[0] or 1) <= finished_ms < self.finished[1]
            )
            and (not self.unique_key or given_key(queue, stored_key) == self.unique_key)
            and (self.origins is None or self.origins.fits(queue, stored_key, created_ms))
        )

    def fits_keys(self, keys: Iterable[NamedValue]) -> bool:
        return not self.limit_keys or {*self.limit_keys} <= {(key.name, key.value) for key in keys}

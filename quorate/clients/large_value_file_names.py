"""The file names in the store for large payloads and outputs:

    17-2-<32 hex digits>.json           the output of attempt 2 of job 17
    0-1767225600-<32 hex digits>.json   a payload, written at that time before its job existed
    17-0-<32 hex digits>.used           an empty marker: job 17 refers to the file with this id

The id starts with a mark of its owner (see `StoreView`), and the rest is random. Earlier releases
used fully random ids, and can read these names too.
"""

from __future__ import annotations

import re
import secrets
from typing import NamedTuple

ID_DIGITS = 32
FILE = re.compile(r"([0-9]{1,18})-([0-9]{1,18})-([0-9a-f]{32})\.json")
_ANY = re.compile(r"([0-9]{1,18})-([0-9]{1,18})-([0-9a-f]{32})\.(json|json\.part|used)")


class StoredName(NamedTuple):
    """A parsed file name. `job` is the job that wrote or uses the file, or 0 for a payload.
    `written` is the cluster time in seconds at which a payload was stored."""

    file_id: str
    job: int
    written: int
    is_mark: bool


def new_id(mark: str = "") -> str:
    return mark + secrets.token_hex(ID_DIGITS // 2)[len(mark) :]


def output_name(job_id: int, attempt: int, mark: str) -> str:
    return f"{job_id}-{attempt}-{new_id(mark)}.json"


def payload_name(now: int, mark: str) -> str:
    return f"0-{now}-{new_id(mark)}.json"


def used_name(job_id: int, file_id: str) -> str:
    return f"{job_id}-0-{file_id}.used"


def parse(name: str) -> StoredName | None:
    """Parses a file name, including that of a partial file. Returns None for an unrelated file."""
    found = _ANY.fullmatch(name)
    if found is None:
        return None
    job, second, file_id, kind = int(found[1]), int(found[2]), found[3], found[4]
    return StoredName(file_id, job, 0 if job else second, kind == "used")

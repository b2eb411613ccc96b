"""How files in the store for large payloads and outputs are named:

    17-2-<32 hex digits>.json           what attempt 2 of job 17 has returned
    0-1767225600-<32 hex digits>.json   a payload that was written then; its job came later
    17-0-<32 hex digits>.used           empty: job 17 refers to the file with these digits

Some of the digits say whose the file is, see `StoreView`; the others cannot be guessed. Releases
before that drew all of them, and read these names, too.
"""

from __future__ import annotations

import re
import secrets
from typing import NamedTuple

ID_DIGITS = 32
FILE = re.compile(r"([0-9]{1,18})-([0-9]{1,18})-([0-9a-f]{32})\.json")
_ANY = re.compile(r"([0-9]{1,18})-([0-9]{1,18})-([0-9a-f]{32})\.(json|json\.part|used)")


class StoredName(NamedTuple):
    """`job` is the one that wrote the file, or refers to it; 0: none yet. `written` is the time of
    the cluster in seconds, of a payload."""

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
    """None for what is no file of ours. One that was not written to its end counts like others."""
    found = _ANY.fullmatch(name)
    if found is None:
        return None
    job, second, file_id, kind = int(found[1]), int(found[2]), found[3], found[4]
    return StoredName(file_id, job, 0 if job else second, kind == "used")

"""Stores a job's contract in its outbox row, as whitespace after the JSON.

The table then needs no column for it. Each character holds two bits.
"""

from functools import lru_cache

import msgspec

WHITESPACE, DIGITS = " \t\n\r", "0123"
PREFIX = b"c:"  # It tells a contract from the whitespace of an edited row.
CONTRACTS_CACHED = 1_024


@lru_cache(maxsize=CONTRACTS_CACHED)
def contract_suffix(contract: str | None) -> bytes:
    if not contract:
        return b""
    digits = (byte >> shift & 3 for byte in PREFIX + contract.encode() for shift in (6, 4, 2, 0))
    return "".join(WHITESPACE[digit] for digit in digits).encode()


def with_contract_field(job: str) -> str:
    """Returns a row's JSON with its contract as a field."""
    text = job.rstrip(WHITESPACE)
    contract = _decoded(job[len(text) :])
    if not contract or not text.endswith("}"):
        return job
    return f'{text[:-1]},"contract":{msgspec.json.encode(contract).decode()}}}'


def _decoded(suffix: str) -> str:
    if not suffix or len(suffix) % 4:
        return ""
    data = int(suffix.translate(str.maketrans(WHITESPACE, DIGITS)), 4).to_bytes(len(suffix) // 4)
    return data.removeprefix(PREFIX).decode(errors="replace") if data.startswith(PREFIX) else ""

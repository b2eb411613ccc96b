"""Deterministic jitter for schedules: a hash of the schedule id and the nominal time."""

from __future__ import annotations

from zlib import crc32


def jitter_ms(schedule_id: str, nominal_ms: int, bound_ms: int) -> int:
    """Return the jitter of an occurrence, in [0, bound_ms)."""
    if bound_ms < 1:
        return 0
    # With a single checksum, neighbouring instants would get similar results.
    text = f"{nominal_ms}/{schedule_id}".encode()
    return (crc32(text) << 32 | crc32(text[::-1])) % bound_ms


def fire_ms(schedule_id: str, nominal_ms: int, following_ms: int | None, bound_ms: int) -> int:
    """Return an occurrence's fire time. It is never after the next nominal time, to keep the
    order."""
    jittered_ms = nominal_ms + jitter_ms(schedule_id, nominal_ms, bound_ms)
    return jittered_ms if following_ms is None else min(jittered_ms, following_ms)

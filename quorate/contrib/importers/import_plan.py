"""The result of reading a source to import: planned schedules and refused entries, each with its
line."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec

from ...clients.durations import to_rfc3339
from ...wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from ...wire.parsing.name_validation import is_label

WEEK_SECONDS = 7 * 86_400.0
ABOUT_TAG_PREFIX = "about:"
DISABLED_NOTE = "switched off in its source"  # Stored in schedules and matched by later imports.
SWITCHED_OFF: Mapping[str, Any] = {"paused": True, "note": DISABLED_NOTE}
UNANCHORED_NOTE = (
    "the interval counts from the import, because the source does not say when it last ran"
)
_ORIGIN = datetime(2000, 1, 1, tzinfo=UTC)


class PlannedSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """A schedule that an import will store.

    `line` is where the entry starts, or 0 if the source has no lines. `text` shows the entry to the
    user. `name` is its name in the source, and empty for a crontab line. `body` is the request that
    creates the schedule, without an id. `assumptions` has a note for each difference from the
    source. `mails` says whether the source sends mail about a run."""

    line: int = 0
    text: str
    name: str = ""
    body: Mapping[str, Any]
    assumptions: Sequence[str] = ()
    mails: bool = False


class RefusedEntry(msgspec.Struct, frozen=True, kw_only=True):
    """An entry that cannot be imported. `why` gives the reason and says what to do."""

    line: int = 0
    text: str
    name: str = ""
    why: str


ImportEntry = PlannedSchedule | RefusedEntry


class UnsupportedEntry(ValueError):
    """Raised inside a reader to refuse one entry. The message becomes `RefusedEntry.why`."""


def description_tags(text: str) -> list[str]:
    """Returns a comment or description as a tag, because a schedule has no other field for it."""
    tag = ABOUT_TAG_PREFIX + " ".join(text.split())
    if len(tag) > LABEL_CHARACTERS_MAX:
        tag = tag[: LABEL_CHARACTERS_MAX - 1].rstrip() + "…"
    return [tag] if len(tag) > len(ABOUT_TAG_PREFIX) and is_label(tag) else []


def interval_timing(seconds: float, fired_at: datetime | None) -> dict[str, Any]:
    """Returns an interval that keeps the phase of `fired_at`. The anchor is the same for every fire
    time of the source, so a later import does not see a change."""
    if fired_at is None or seconds < 1:
        return {"every_seconds": seconds}
    phase = (fired_at.replace(microsecond=0) - _ORIGIN) % timedelta(seconds=seconds)
    return {"every_seconds": seconds, "anchor": to_rfc3339(_ORIGIN + phase)}


def zoned_cron_timing(line: str, timezone: str, *, gap: str, overlap: str) -> dict[str, Any]:
    """Returns a cron expression with the source's rule for daylight saving time changes."""
    timing: dict[str, Any] = {"schedule": line, "timezone": timezone}
    if timezone not in ("UTC", "Etc/UTC"):
        timing["dst"] = {"gap": gap, "overlap": overlap}
    return timing

"""Time zones as intervals of constant UTC offset, read from `tzdata` and never from the system.

So all nodes of a release compute the same times. A zone's file lists transitions up to some year,
and ends with a rule for later years. That rule is not parsed. Its transitions are found by weekly
probes and bisection.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from datetime import UTC, date, datetime
from functools import lru_cache
from io import BytesIO
lazy from importlib.resources.abc import Traversable

from msgspec import Struct

from quorate.wire.parsing.cron.days import DAY_MAX, DAY_S, EPOCH_DAY
from quorate.wire.parsing.cron.errors import TimingError

SHORT_CHARACTERS_MAX = 5  # of an abbreviation, or of an offset such as +0530
EXAMPLES = "Europe/Berlin or America/New_York"

# An ambiguous abbreviation maps to the largest place that uses it.
ABBREVIATIONS = {
    "z": "UTC",
    "bst": "Europe/London",
    "west": "Europe/Lisbon",
    "cest": "Europe/Berlin",
    "mez": "Europe/Berlin",
    "mesz": "Europe/Berlin",
    "eest": "Europe/Athens",
    "msk": "Europe/Moscow",
    "edt": "America/New_York",
    "cst": "America/Chicago",
    "cdt": "America/Chicago",
    "mdt": "America/Denver",
    "pst": "America/Los_Angeles",
    "pdt": "America/Los_Angeles",
    "ist": "Asia/Kolkata",
    "sgt": "Asia/Singapore",
    "hkt": "Asia/Hong_Kong",
    "jst": "Asia/Tokyo",
    "kst": "Asia/Seoul",
    "aest": "Australia/Sydney",
    "aedt": "Australia/Sydney",
    "nzst": "Pacific/Auckland",
    "nzdt": "Pacific/Auckland",
}

END_S = DAY_MAX * DAY_S
WEEK_S = 7 * DAY_S
NAME_CHARACTERS_MAX = 64


def suggest_zone(name: str, known: Iterable[str]) -> str:
    """Suggests a time zone for a name that does not exist, or returns examples of zone names.

    Fuzzy matching misleads for abbreviations (CEST resembles EST). So common abbreviations have a
    table, and other short names get no suggestion.
    """
    lower = name.lower()
    by_lower = {zone.lower(): zone for zone in known}
    if lower in by_lower:
        return by_lower[lower]
    if lower in ABBREVIATIONS:
        return ABBREVIATIONS[lower]
    if len(name) <= SHORT_CHARACTERS_MAX:
        return EXAMPLES
    from difflib import get_close_matches

    close = get_close_matches(lower, by_lower, n=1)
    return by_lower[close[0]] if close else EXAMPLES


class OffsetTransition(Struct, frozen=True, gc=False):
    """A transition of the UTC offset from `before_s` to `after_s`, at the time `at_s`."""

    at_s: int
    before_s: int
    after_s: int


class OffsetInterval(Struct, frozen=True, gc=False):
    """An interval [start_s, end_s) of UTC time in which a zone's offset is constant. `before_s` and
    `following_s` are the offsets before and after the interval."""

    start_s: int
    end_s: int
    offset_s: int
    before_s: int
    following_s: int


class Zone:
    """One IANA zone; all times are whole seconds since 1970."""

    def __init__(self, name: str, data: bytes) -> None:
        from zoneinfo import ZoneInfo  # Imported late, to save half a MiB.

        self.name = name
        self.info = ZoneInfo.from_file(BytesIO(data), key=name)
        self._transition_times, rule = _read_tzif(data)
        self._has_dst_rule = b"," in rule  # the rule for later years has a summer time
        self._last_year = _year(self._transition_times[-1]) if self._transition_times else 0
        self._changes_by_year: dict[int, tuple[OffsetTransition, ...]] = {}

    def offset_s(self, at_s: int) -> int:
        offset = datetime.fromtimestamp(at_s, self.info).utcoffset()
        assert offset is not None
        return offset.days * DAY_S + offset.seconds

    def local_s(self, at_s: int) -> int:
        return at_s + self.offset_s(at_s)

    def stretches(self, from_s: int) -> Iterator[OffsetInterval]:
        """Yields the constant-offset intervals that end after `from_s`. Long ones may be split."""
        offset_s = self.offset_s(from_s)
        if not self._can_change(_year(from_s) - 1):
            yield OffsetInterval(from_s, END_S, offset_s, offset_s, offset_s)
            return
        year = _year(from_s)
        changes = [*self._changes(year - 1), *self._changes(year)]
        index = bisect_right(changes, from_s, key=lambda change: change.at_s)
        start_s, before_s = from_s, offset_s
        if index:
            start_s, before_s = changes[index - 1].at_s, changes[index - 1].before_s
        while start_s < END_S:
            for change in changes[index:]:
                yield OffsetInterval(start_s, change.at_s, offset_s, before_s, change.after_s)
                start_s, before_s, offset_s = change.at_s, offset_s, change.after_s
            year += 1
            if not self._can_change(year):
                yield OffsetInterval(start_s, END_S, offset_s, before_s, offset_s)
                return
            changes, index = list(self._changes(year)), 0

    def instant_s(self, local_s: int) -> int:
        """Converts a local time to UTC seconds. A repeated local time gives its first occurrence,
        and a skipped one gives the instant of the clock change."""
        for stretch in self.stretches(local_s - 2 * DAY_S):
            if local_s < stretch.end_s + stretch.offset_s:
                return max(stretch.start_s, local_s - stretch.offset_s)
        return END_S

    def _can_change(self, year: int) -> bool:
        """Returns whether the offset can change in this year or later."""
        return self._has_dst_rule or year <= self._last_year

    def _changes(self, year: int) -> tuple[OffsetTransition, ...]:
        found = self._changes_by_year.get(year)
        if found is None:
            found = self._changes_by_year[year] = tuple(self._find_changes(year))
        return found

    def _find_changes(self, year: int) -> Iterator[OffsetTransition]:
        if not self._can_change(year):
            return
        first_s, end_s = _year_start_s(year), _year_start_s(year + 1)
        listed = [s for s in self._transition_times if first_s <= s < end_s]
        probed = {*range(first_s, end_s, WEEK_S), *listed, *(s - 1 for s in listed), end_s - 1}
        left_s, left_offset_s = first_s - 1, self.offset_s(first_s - 1)
        for right_s in sorted(probed):
            right_offset_s = self.offset_s(right_s)
            if right_offset_s != left_offset_s:
                yield OffsetTransition(
                    self._bisect_change(left_s, right_s, left_offset_s),
                    left_offset_s,
                    right_offset_s,
                )
            left_s, left_offset_s = right_s, right_offset_s

    def _bisect_change(self, left_s: int, right_s: int, left_offset_s: int) -> int:
        """Finds an offset change by bisection: returns the first second after `left_s` whose UTC
        offset is no longer `left_offset_s`."""
        while right_s - left_s > 1:
            middle_s = (left_s + right_s) // 2
            if self.offset_s(middle_s) == left_offset_s:
                left_s = middle_s
            else:
                right_s = middle_s
        return right_s


@lru_cache(maxsize=1024)
def load_zone(name: str) -> Zone:
    """Loads a time zone by its IANA name. Raises TimingError for an unknown name."""
    if name not in _names():
        raise TimingError(_unknown_zone_message(name), "/timezone")
    return Zone(name, _file("zoneinfo", *name.split("/")).read_bytes())


def format_zoned_time(instant_ms: int, timezone: str) -> str:
    """Formats a timestamp like 2027-03-28T03:00:00+02:00[Europe/Berlin], with any milliseconds."""
    tz = load_zone(timezone)
    at_s, ms = divmod(instant_ms, 1000)
    offset_s = tz.offset_s(at_s)
    local = datetime.fromtimestamp(at_s + offset_s, UTC).strftime("%Y-%m-%dT%H:%M:%S")
    sign = "-" if offset_s < 0 else "+"
    hours, minutes = divmod(abs(offset_s) // 60, 60)
    fraction = f".{ms:03}" if ms else ""
    return f"{local}{fraction}{sign}{hours:02}:{minutes:02}[{timezone}]"


@lru_cache(maxsize=1)
def _names() -> frozenset[str]:
    return frozenset(_file("zones").read_text(encoding="utf-8").split())


def _file(*names: str) -> Traversable:
    from importlib.resources import files

    return files("tzdata").joinpath(*names)


def _unknown_zone_message(name: str) -> str:
    if len(name) > NAME_CHARACTERS_MAX:
        return "the time zone is not an IANA name: write one like Europe/Berlin"
    return f"there is no time zone {name!r}: write an IANA name like {suggest_zone(name, _names())}"


def _read_tzif(data: bytes) -> tuple[list[int], bytes]:
    """Returns the transition times and the rule of a TZif file, which `zoneinfo` does not
    expose."""
    v1_counts = struct.unpack(">6l", data[20:44])
    v1_body_bytes = _body_bytes(v1_counts, 4)
    v2_data = data[44 + v1_body_bytes :]
    counts = struct.unpack(">6l", v2_data[20:44])
    times = struct.unpack(f">{counts[3]}q", v2_data[44 : 44 + 8 * counts[3]])
    rule = v2_data[44 + _body_bytes(counts, 8) :].strip(b"\n")
    return [s for s in times if s > 0], rule


def _body_bytes(counts: tuple[int, ...], time_bytes: int) -> int:
    utc_count, standard_count, leap_count, time_count, type_count, character_count = counts
    return (
        time_count * (time_bytes + 1)
        + type_count * 6
        + character_count
        + leap_count * (time_bytes + 4)
        + standard_count
        + utc_count
    )


def _year(at_s: int) -> int:
    return date.fromordinal(EPOCH_DAY + at_s // DAY_S).year


def _year_start_s(year: int) -> int:
    return (date(year, 1, 1).toordinal() - EPOCH_DAY) * DAY_S

"""Reads holidays from iCalendar (ICS) files.

Libraries expand recurring, moved and cancelled events. This module decides which local dates each
event covers.
"""

import quopri
import re
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import partial
from typing import Any

from msgspec.structs import replace
lazy from icalendar import Calendar, Component
lazy from icalendar.timezone import tzp

from . import CalendarOptions, CalendarRefused, Event, decode_calendar, one_line
from .csv_holidays import days_between

INSTALL = "pip install 'quorate-scheduler[calendars]'"
YEARS_AHEAD = 3  # for events that repeat without an end, including the current year
FIRST, LAST = date(1970, 1, 1), date(2200, 1, 1)  # The range that a stored calendar can hold.
TIMES = ("DTSTART", "DTEND", "DURATION", "RRULE", "EXDATE", "RDATE", "RECURRENCE-ID")
DAY_END = time(23, 59)  # Some programs write midnight like this.
PART_OF_A_DAY = timedelta(hours=22)  # shorter than any day, even at a clock change
FAULTS_SHOWN = 5
WITHIN_A_DAY = ("SECONDLY", "MINUTELY", "HOURLY")
_BEGINNING, _END = (
    re.compile(rf"^{word}:VCALENDAR\b", re.IGNORECASE | re.MULTILINE) for word in ("BEGIN", "END")
)
# vCalendar 1.0, which phones and old programs write. A line that ends with = is continued.
_QUOTED_PRINTABLE = re.compile(
    r"^(?P<name>[\w-]+)(?P<more>(?:;[^:\r\n]*)?;ENCODING=QUOTED-PRINTABLE[^:\r\n]*):"
    r"(?P<text>(?:.*=\r?\n)*.*)",
    re.IGNORECASE | re.MULTILINE,
)


def parse_ics_events(
    texts: Iterable[str], wanted: CalendarOptions, this_year: int, notes: list[str]
) -> Iterator[Event]:
    """Parses an ICS file into events. Raises CalendarRefused with the line number, or ImportError
    with the install command."""
    try:
        from icalendar import Calendar
        from recurring_ical_events import of
    except ImportError:
        raise ImportError(f"reading ICS files needs more packages: {INSTALL}") from None
    finite, endless = Calendar(), Calendar()
    zones: set[str] = set()
    for text in texts:
        components = _components(text, wanted.encoding, zones)
        endless_uids = {component.get("UID") for component in components if _is_endless(component)}
        for component in components:
            (endless if component.get("UID") in endless_uids else finite).add_component(component)
    user_zone = _zone(wanted.timezone)
    if wanted.timezone and user_zone is None:
        raise CalendarRefused(
            f"--timezone {wanted.timezone} is unknown: use a name like Europe/Berlin"
        )
    zone = user_zone or _zone(zones.pop() if len(zones) == 1 else "")
    for component in of(finite).between(FIRST, LAST):
        yield from _event(component, user_zone, zone, wanted.part_days)
    if endless.subcomponents:
        years = wanted.years or tuple(range(this_year, this_year + YEARS_AHEAD))
        for component in of(endless).between(date(min(years), 1, 1), date(max(years) + 1, 1, 1)):
            for event in _event(component, user_zone, zone, wanted.part_days):
                yield replace(event, days=tuple(day for day in event.days if day.year in years))
        if not wanted.years:
            years_text = ", ".join(map(str, years))
            notes.append(
                f"endless recurring events were expanded for {years_text}: --years selects others"
            )


def _components(text: str, encoding: str, zones: set[str]) -> list[Component]:
    """Returns the events of all calendars in the text. Adds the calendars' time zones to
    `zones`."""

    text = re.sub(r"\r\n?", "\n", text)
    text = re.sub(r"[ \t]+\n(?![ \t])", "\n", text)  # trailing blanks, except before a fold
    if len(_BEGINNING.findall(text)) > len(_END.findall(text)):
        raise CalendarRefused("the file is cut off (END:VCALENDAR is missing): download it again")
    decoded = _QUOTED_PRINTABLE.sub(partial(_decode_quoted_printable, encoding), text)
    try:
        calendars = Calendar.from_ical(decoded, multiple=True)
    except (ValueError, KeyError, IndexError) as error:
        raise CalendarRefused(f"this is not a valid ICS file: {error}") from None
    lines = [n for n, line in enumerate(text.splitlines(), 1) if _begins_event(line)]
    events, errors = [], []
    for calendar in calendars:
        zones |= {str(calendar.get("X-WR-TIMEZONE", "UTC"))} - {"UTC", "Etc/UTC"}
        zones |= {str(each.get("TZID")) for each in calendar.walk("VTIMEZONE")} - {"UTC"}
        for event in calendar.walk("VEVENT"):
            line = lines.pop(0) if lines else 0
            if event_error := _event_error(event):
                errors.append(f"line {line} ({one_line(event.get('SUMMARY', ''))}): {event_error}")
            event.setdefault("UID", f"line {line}")  # Events without a UID would be merged.
            if str(calendar.get("METHOD", "")).upper() == "CANCEL":
                event["STATUS"] = "CANCELLED"
            events.append(event)
    if errors:
        raise CalendarRefused("; ".join(errors[:FAULTS_SHOWN]))
    return events


def _begins_event(line: str) -> bool:
    return line.strip().upper() == "BEGIN:VEVENT"


def _decode_quoted_printable(encoding: str, match: re.Match[str]) -> str:
    """Returns the line with its quoted-printable encoding decoded."""
    charset = re.search(r"CHARSET=([\w-]+)", match["more"], re.IGNORECASE)
    encoding = encoding or (charset[1] if charset else "utf-8")
    # Characters that are not ASCII were decoded with the file.
    text = re.sub(
        r"[\x00-\x7f]+",
        lambda run: decode_calendar(quopri.decodestring(run[0].encode()), encoding),
        match["text"],
    )
    return f"{match['name']}:" + re.sub(r"\r?\n", r"\\n", text)


def _event_error(event: Component) -> str:
    """Returns why the event's days cannot be determined, or an empty string."""
    for name, message in event.errors:
        if name in TIMES:
            return f"{name} cannot be read ({message}): write 20261225"
    if "DTSTART" not in event:
        return "the event has no DTSTART"
    for rule in _rules(event):
        if str((rule.get("FREQ") or [""])[0]).upper() in WITHIN_A_DAY:
            return "it repeats within a day, which no holiday does: delete it from the file"
    return ""


def _rules(event: Component) -> Sequence[Any]:
    rules = event.get("RRULE", [])
    return rules if isinstance(rules, list) else [rules]


def _is_endless(event: Component) -> bool:
    return any("UNTIL" not in rule and "COUNT" not in rule for rule in _rules(event))


def _zone(name: str) -> tzinfo | None:
    """Returns the zone with this IANA or Windows name, or None if the name is unknown."""

    return tzp.timezone(name) if name else None


def _event(
    event: Component, user_zone: tzinfo | None, zone: tzinfo | None, part_days: bool
) -> Iterator[Event]:
    """Yields the days of an event, or nothing if it was cancelled."""
    if str(event.get("STATUS", "")).upper() == "CANCELLED":
        return
    label = one_line(event.get("SUMMARY", ""))
    first: Any = _date_or_time(event, "DTSTART")
    end: Any = _date_or_time(event, "DTEND") if "DTEND" in event else first
    is_full_day = True
    if isinstance(first, datetime):
        if not part_days and _is_utc(first) and _is_utc(end) and end - first < PART_OF_A_DAY:
            zone = zone or UTC  # The event is left out in any time zone.
        first, end = (_to_local_time(each, user_zone, zone, label) for each in (first, end))
        is_full_day = first.time() == time() and (end.time() == time() or end.time() >= DAY_END)
        is_full_day = is_full_day and end > first
        first, end = first.date(), (end - timedelta(microseconds=1) * (end > first)).date()
    elif end > first:  # The end date is exclusive.
        end -= timedelta(days=1)
    yield Event(label, days_between(first, max(first, end)), _categories(event), is_full_day)


def _date_or_time(event: Component, name: str) -> Any:
    found: Any = event[name]
    return found.dt


def _to_local_time(
    timestamp: datetime, user_zone: tzinfo | None, zone: tzinfo | None, label: str
) -> datetime:
    """Converts a timestamp to a naive local time, in the time zone that the user, the event or the
    file names."""
    if timestamp.tzinfo is None:
        return timestamp
    if user_zone is None and timestamp.utcoffset() == timedelta() and _is_utc(timestamp):
        if zone is None:
            raise CalendarRefused(
                f"{label or 'a calendar entry'} begins at {timestamp:%Y-%m-%d %H:%M} UTC, so the "
                "date of this holiday depends on the time zone: pass yours, e.g. --timezone "
                "Europe/Berlin"
            )
        user_zone = zone
    return (timestamp.astimezone(user_zone) if user_zone else timestamp).replace(tzinfo=None)


def _is_utc(timestamp: datetime) -> bool:
    return timestamp.tzinfo is UTC or str(timestamp.tzinfo) in ("UTC", "Etc/UTC")


def _categories(event: Component) -> tuple[str, ...]:
    """Returns the event's categories, which may be listed in one line or in several."""
    found = event.get("CATEGORIES", [])
    lines = found if isinstance(found, list) else [found]
    return tuple(one_line(each) for line in lines for each in getattr(line, "cats", [line]))

"""Reads holidays from ICS and CSV files, as Outlook, Google and public offices write them, and from
the attachments of a saved mail.

Files are read in the client. The cluster receives only dates, so it needs none of the libraries.

Each format's reader produces `Event`s. `CalendarOptions` selects the events that count as holidays,
and `ImportedDates` holds the resulting dates. An unreadable file raises `CalendarRefused`.
"""

import re
from collections.abc import Iterable
from datetime import date
from typing import Literal
from unicodedata import category

from msgspec import Struct

from ...wire.parsing.text_encodings import ENCODING_FLAG_REMEDY, decode_text, encoding_of
lazy from . import email_attachments

DAY_LABEL_CHARACTERS_MAX = 128
SHOWN_MAX = 5
# The first bytes of files that are often mistaken for calendars, with advice.
NO_CALENDARS = (
    (b"PK\x03\x04", "a spreadsheet or an archive: save the sheet as CSV, or unpack the archive"),
    (b"\xd0\xcf\x11\xe0", "an Outlook or Excel file: save a mail as .eml, a sheet as CSV"),
    (b"%PDF", "a PDF: look for the same days as ICS or CSV"),
)
# ICS folds long lines by bytes, so a fold may split a UTF-8 character (RFC 5545, section 3.1).
_SPLIT_CHARACTER = re.compile(rb"(?<=[\x80-\xff])(?:(?:\r\n?|\n)[ \t])+(?=[\x80-\xbf])")
_LINE_WITH_SPLITS = re.compile(rb"[^\r\n]*(?:(?:\r\n?|\n)[ \t][^\r\n]*)*")


class CalendarRefused(ValueError):
    """The file cannot be read. The message says where the problem is and what to do."""


class CalendarOptions(Struct, frozen=True, kw_only=True):
    """The import options, which select the events that count as holidays and say how to read
    ambiguous dates."""

    # Import only these years. Endless recurring events are expanded for them.
    years: tuple[int, ...] = ()
    only: str = ""  # Text that the event's name must contain.
    category: str = ""
    timezone: str = ""  # The zone that decides which days an event with a time covers.
    part_days: bool = False  # Also import days that an event covers only in part.
    dates: Literal["dmy", "mdy", ""] = ""  # how to read 03/04/2026
    encoding: str = ""  # of a file that is not Unicode


class Event(Struct, frozen=True):
    """A calendar event: consecutive days with a label. `is_whole` is true if the event lasts from
    midnight to midnight."""

    label: str
    days: tuple[date, ...]
    categories: tuple[str, ...] = ()
    is_whole: bool = True


class ImportedDates(Struct):
    """The imported dates with their labels, in order. `notes` say what was left out or assumed."""

    days: dict[date, str]
    notes: list[str]


def read_calendar(raw: bytes, wanted: CalendarOptions, this_year: int) -> ImportedDates:
    """Returns the holidays in a file. Raises CalendarRefused, or ImportError if the packages for
    ICS are not installed."""
    if not raw.strip():
        raise CalendarRefused("the file is empty")
    for magic, advice in NO_CALENDARS:
        if raw.startswith(magic):
            raise CalendarRefused(f"the file is not a calendar, but {advice}")

    notes: list[str] = []
    parts = email_attachments.calendar_parts(raw)
    texts = [decode_calendar(part, wanted.encoding or charset) for part, charset in parts]
    calendars = [text for text in texts if "BEGIN:VCALENDAR" in text[:10_000].upper()]
    if misplaced_value := wanted.dates if calendars else wanted.timezone:
        flag, kind = ("--dates", "CSV") if calendars else ("--timezone", "ICS")
        raise CalendarRefused(
            f"{flag} {misplaced_value} is for {kind} calendar files only: leave it out"
        )
    if calendars:
        from .ics import parse_ics_events

        events = [*parse_ics_events(calendars, wanted, this_year, notes)]
    else:
        if any(text.lstrip()[:1] == "<" for text in texts):
            raise CalendarRefused(
                "the file is a web page, not a calendar: download the ICS or CSV file that it "
                "links to"
            )
        from .csv_holidays import parse_csv_events as events_of_table

        events = [event for text in texts for event in events_of_table(text, wanted.dates)]
    return ImportedDates(_days_of(events, wanted, notes), notes)


def decode_calendar(raw: bytes, encoding: str) -> str:
    """Raises CalendarRefused for bytes that are not text in this encoding, or else in Unicode."""
    is_utf8 = encoding_of(raw, encoding).lower() in ("utf-8", "utf8", "utf-8-sig")
    if is_utf8 and b"BEGIN:VCALENDAR" in raw[:10_000].upper() and _SPLIT_CHARACTER.search(raw):
        raw = _LINE_WITH_SPLITS.sub(_repair_fold, raw)
    try:
        return decode_text(raw, encoding, ENCODING_FLAG_REMEDY)
    except ValueError as error:
        raise CalendarRefused(str(error)) from None


def _repair_fold(line: re.Match[bytes]) -> bytes:
    """Repairs an ICS line in which a fold (a line continuation) splits a UTF-8 character. Such
    folds are moved to the end of the line, so that line numbers stay valid."""
    joined = _SPLIT_CHARACTER.sub(b"", line[0])
    return joined + b"\n " * (len(line[0].splitlines()) - len(joined.splitlines()))


def _days_of(
    events: Iterable[Event], options: CalendarOptions, notes: list[str]
) -> dict[date, str]:
    all_events = [*events]
    chosen = [event for event in all_events if _matches_filter(event, options)]
    if all_events and not chosen:
        raise CalendarRefused(_no_match_message(all_events, options))
    partial = [event for event in chosen if not event.is_whole]
    if partial and not options.part_days:
        chosen = [event for event in chosen if event.is_whole]
        notes.append(
            f"left out {len(partial)} event(s) that cover only part of a day "
            f"({_format_names(event.label for event in partial)}): --part-days includes them"
        )
    labels: dict[date, dict[str, None]] = {}
    for event in chosen:
        for day in event.days:
            if not options.years or day.year in options.years:
                labels.setdefault(day, {})[event.label] = None
    if not labels:
        years = f" in {', '.join(map(str, options.years))}" if options.years else ""
        raise CalendarRefused("; ".join([f"the file has no holidays{years}", *notes]))
    return {day: _join_labels(labels[day]) for day in sorted(labels)}


def _matches_filter(event: Event, options: CalendarOptions) -> bool:
    category = options.category.casefold()
    return options.only.casefold() in event.label.casefold() and (
        not category or any(category == each.casefold() for each in event.categories)
    )


def _no_match_message(events: list[Event], options: CalendarOptions) -> str:
    if options.category:
        category_names = _format_names(name for event in events for name in event.categories)
        if not category_names:
            return f"--category {options.category}: the events of this file have no categories"
        message = f"no event of category {options.category!r}"
        return (
            f"{message}{f' is named {options.only!r}' * bool(options.only)}: there are "
            f"{category_names}"
        )
    return (
        f"no event is named {options.only!r}: there are "
        f"{_format_names(each.label for each in events)}"
    )


def _format_names(texts: Iterable[str]) -> str:
    names = [*dict.fromkeys(text for text in texts if text)]
    return ", ".join(names[:SHOWN_MAX]) + ", ..." * (len(names) > SHOWN_MAX)


def _join_labels(labels: Iterable[str]) -> str:
    text = " / ".join(filter(None, labels))
    is_long = len(text) > DAY_LABEL_CHARACTERS_MAX
    return text[: DAY_LABEL_CHARACTERS_MAX - 1] + "…" if is_long else text


def one_line(text: object) -> str:
    """Returns a label without line breaks and control characters."""
    return " ".join("".join(" " if category(c) == "Cc" else c for c in str(text)).split())

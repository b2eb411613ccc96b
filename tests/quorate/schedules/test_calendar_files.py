"""Tests the import of holidays from the ICS and CSV files of mail programs and spreadsheets."""

import codecs
from pathlib import Path

import pytest

from quorate import Client
from quorate.cli.calendar_files import CalendarOptions, CalendarRefused, read_calendar
from quorate.testing import local_node
from tests.quorate.cli.cli_runner import Ended, run

pytest.importorskip("recurring_ical_events", reason="what reads ICS files is not installed")

WINDOWS_ZONE = """BEGIN:VTIMEZONE
TZID:W. Europe Standard Time
BEGIN:STANDARD
DTSTART:16010101T030000
TZOFFSETFROM:+0200
TZOFFSETTO:+0100
RRULE:FREQ=YEARLY;INTERVAL=1;BYDAY=-1SU;BYMONTH=10
END:STANDARD
BEGIN:DAYLIGHT
DTSTART:16010101T020000
TZOFFSETFROM:+0100
TZOFFSETTO:+0200
RRULE:FREQ=YEARLY;INTERVAL=1;BYDAY=-1SU;BYMONTH=3
END:DAYLIGHT
END:VTIMEZONE
"""


def days(text: str | bytes, **wanted: object) -> dict[str, str]:
    """Returns the label of each imported day. The current year is 2026, and is left out."""
    raw = text.encode() if isinstance(text, str) else text
    found = read_calendar(raw, CalendarOptions(**wanted), 2026).days  # type: ignore[arg-type]
    return {f"{day}".removeprefix("2026-"): label for day, label in found.items()}


def ics(*events: str, head: str = "") -> str:
    """Builds an ICS file from event bodies. An event with a RECURRENCE-ID modifies the first."""
    parts = (
        f"BEGIN:VEVENT\nUID:{0 if 'RECURRENCE-ID' in event else n}\n{event}\nEND:VEVENT\n"
        for n, event in enumerate(events)
    )
    return f"BEGIN:VCALENDAR\nVERSION:2.0\n{head}{''.join(parts)}END:VCALENDAR\n"


DAY = "DTSTART;VALUE=DATE:"
DAILY = f"{DAY}20261201\nRRULE:FREQ=DAILY"
BERLIN = "X-WR-TIMEZONE:Europe/Berlin\n"


@pytest.mark.parametrize(
    ("events", "head", "found"),
    [
        ([f"{DAY}20261224\nDTEND;VALUE=DATE:20261226"], "", "12-24 12-25"),
        ([f"{DAY}20261224", "DTSTART:20261231\nDTEND:20261231"], "", "12-24 12-31"),
        ([f"{DAY}20201003\nRRULE:FREQ=YEARLY"], "", "10-03 2027-10-03 2028-10-03"),
        ([f"{DAILY};COUNT=3\nEXDATE;VALUE=DATE:20261202"], "", "12-01 12-03"),
        ([f"{DAY}20261201\nSTATUS:CANCELLED", f"{DAY}20261202"], "", "12-02"),
        (
            [
                f"{DAILY};COUNT=2",
                f"{DAY}20261205\nRECURRENCE-ID;VALUE=DATE:20261202",
            ],
            "",
            "12-01 12-05",
        ),
        # Midnight in Berlin, written in UTC. Berlin's is the only time zone in the file.
        (["DTSTART:20261223T230000Z\nDTEND:20261224T230000Z"], WINDOWS_ZONE, "12-24"),
        (["DTSTART:20260630T220000Z\nDTEND:20260701T220000Z"], BERLIN, "07-01"),
        # A meeting is not a holiday, in any time zone.
        ([f"{DAY}20261224", "DTSTART:20261231T120000Z\nDTEND:20261231T150000Z"], "", "12-24"),
        (
            [
                "DTSTART;TZID=W. Europe Standard Time:20260701T000000\n"
                "DTEND;TZID=W. Europe Standard Time:20260703T000000"
            ],
            WINDOWS_ZONE + "METHOD:REQUEST\n",
            "07-01 07-02",
        ),
    ],
)  # fmt: skip
def test_events_cover_local_dates(events: list[str], head: str, found: str) -> None:
    assert " ".join(days(ics(*events, head=head))) == found


@pytest.mark.parametrize("fold", [b"\r\n ", b"\n\t"])
def test_a_line_may_be_folded_inside_a_character(fold: bytes) -> None:
    label = "元旦 für 🎉".encode()
    for at in range(1, len(label)):
        parts = label[:at].rstrip(b" ") + fold + label[len(label[:at].rstrip(b" ")) :]
        raw = ics(f"SUMMARY:X\n{DAY}20261224").encode().replace(b"X", parts)
        assert days(raw) == {"12-24": label.decode()}
    broken = ics(f"SUMMARY:X\n{DAY}20261224", "DTSTART:soon").encode()
    with pytest.raises(CalendarRefused, match="line 9 "):
        days(broken.replace(b"X", label[:1] + fold + label[1:]))


def test_a_calendar_is_read_from_a_mail_and_a_cancellation_removes_its_event() -> None:
    event = "SUMMARY:Betriebsferien f=C3=BCr\n  alle\nDTSTART;VALUE=3DDATE:20261224"
    head = "From: Ann <ann@example.org>\nMIME-Version: 1.0\n"
    kind = (
        'Content-Type: text/calendar; charset="utf-8"\nContent-Transfer-Encoding: quoted-printable'
    )
    mail = f"{head}{kind}\n\n{ics(event)}"
    assert days(mail) == {"12-24": "Betriebsferien für alle"}
    plain = ics(f"{DAY}20261224", f"{DAY}20261225")
    cancelled = ics(f"SEQUENCE:1\n{DAY}20261224", head="METHOD:CANCEL\n")
    assert [*days(plain + cancelled)] == ["12-25"]
    with pytest.raises(CalendarRefused, match="no calendar is attached"):
        days(f"{head}Content-Type: text/plain\n\nHello")


OUTLOOK = """"Subject","Start Date","Start Time","End Date","End Time","All day event","Categories"
"Christmas","12/25/2026","12:00:00 AM","12/27/2026","12:00:00 AM","True","Holiday;Red"
"Party","12/4/2026","7:00:00 PM","12/4/2026","11:00:00 PM","False",""
"""
GERMAN = """"Betreff","Beginnt am","Beginnt um","Endet am","Endet um","Ganztägiges Ereignis"
"Ausflug","05.12.2026","00:00:00","06.12.2026","00:00:00","Ein"
"""


@pytest.mark.parametrize(
    ("text", "found"),
    [
        (OUTLOOK, {"12-25": "Christmas", "12-26": "Christmas"}),
        (GERMAN, {"12-05": "Ausflug"}),
        ("Subject,Start Date,End Date\nA,12/24/2026,12/25/2026", {"12-24": "A", "12-25": "A"}),
        ('2026-12-24,"A" day\n2026-12-25,"B\nC"', {"12-24": "A day", "12-25": "B C"}),
        ("sep=;\nDatum;Feiertag\n03.04.2026;Karfreitag", {"04-03": "Karfreitag"}),
        ("2026-12-25\tChristmas\n2026-12-26\t", {"12-25": "Christmas", "12-26": ""}),
        ("Holidays\n\n\"Friday, 25 December 2026\",Christmas", {"12-25": "Christmas"}),
        ("date,name\n03/04/2026,A\n25/12/2026,B", {"04-03": "A", "12-25": "B"}),
        ("date,name\n03/04/2026,A\n12/25/2026,B", {"03-04": "A", "12-25": "B"}),
    ],
)  # fmt: skip
def test_tables(text: str, found: dict[str, str]) -> None:
    assert days(text) == found


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_mail_is_read_in_any_unicode_encoding(encoding: str) -> None:
    mail = "From: hr@example.com\r\nContent-Type: text/csv\r\n\r\n2026-12-24;Frühschluss\r\n"
    assert days(mail.encode(encoding)) == {"12-24": "Frühschluss"}


def test_tables_in_the_code_pages_of_excel() -> None:
    text = "Datum;Feiertag\r\n24.12.2026;Vorweihnachtstag für Größen\r\n"
    expected = {"12-24": "Vorweihnachtstag für Größen"}
    with pytest.raises(CalendarRefused, match=r"line 2.*--encoding windows-1252"):
        days(text.encode("cp1252"))
    assert days(text.encode("cp1252"), encoding="windows-1252") == expected
    assert days(codecs.BOM_UTF8 + text.encode()) == expected
    assert days(text.encode("utf-16")) == expected


def test_only_some_events_are_holidays() -> None:
    assert [*days(OUTLOOK, only="party", part_days=True)] == ["12-04"]
    assert [*days(OUTLOOK, category="holiday")] == ["12-25", "12-26"]
    event = f"{DAY}20261003\nSUMMARY:Unity\nCATEGORIES:Feiertag,Rot\nRRULE:FREQ=YEARLY"
    assert [*days(ics(event, f"{DAY}20261004"), category="rot", years=(2030,))] == ["2030-10-03"]


@pytest.mark.parametrize(
    ("text", "wanted", "told"),
    [
        ("date\n03/04/2026", {}, "line 2: '03/04/2026' is 03 April or 04 March.*--dates dmy"),
        ("date\n12/25/2026", {"dates": "dmy"}, "line 2: '12/25/2026' does not match --dates dmy"),
        ("date\n12/25/2026\n25/12/2026", {}, "line 3 writes the day first .*line 2 the month"),
        ("date,name\n2026-12-25,A\nsoon,B\n2026-02-30,C", {}, "line 3: 'soon' is not a date"),
        ("date,name\n2026-12-25,A\n2026-02-30,C", {}, "line 3: '2026-02-30' is not a date"),
        ('date,name\n2026-12-24,"A\n2026-12-25,B', {}, "line 2: a quote is never closed"),
        ('date,name\n2026-12-24,"A\n2026-12-25,"B"', {}, "line 2: a quote is never closed"),
        ("name,when\nA,B", {}, "no column has dates"),
        ("date\n2026-12-25", {"timezone": "Europe/Berlin"}, "--timezone Europe/Berlin is for ICS"),
        ("PK\x03\x04", {}, "save the sheet as CSV"),
        ("<html>BEGIN", {}, "a web page"),
        ("", {}, "empty"),
        (OUTLOOK, {"category": "Work"}, "no event of category 'Work': there are Holiday, Red"),
        (ics("DTSTART:20261223T230000Z\nDURATION:P1D"), {}, "--timezone Europe/Berlin"),
        (ics(f"{DAY}20261224", "SUMMARY:A\nDTSTART:soon"), {}, r"line 7 \(A\): DTSTART"),
        (ics(f"{DAY}20261224").removesuffix("END:VCALENDAR\n"), {}, "cut off"),
        (ics(f"{DAY}20261224\nRRULE:FREQ=SECONDLY"), {}, "repeats within a day"),
        (ics("SUMMARY:A\nDTSTART:20261224T100000\nDTEND:20261224T110000"), {}, "--part-days"),
    ],
)
def test_an_unreadable_file_is_refused_with_a_fix(
    text: str, wanted: dict[str, object], told: str
) -> None:
    with pytest.raises(CalendarRefused, match=told):
        days(text, **wanted)


@pytest.mark.real
async def test_an_import_keeps_other_days_unless_told(tmp_path: Path) -> None:
    file = tmp_path / "days.csv"
    async with local_node() as url, Client(url) as client:

        async def taken(text: str, *words: str) -> Ended:
            file.write_text(text)
            return await run(None, "calendars", "import", "c", str(file), *words, QUORATE_NODES=url)

        async def stored() -> list[str]:
            return [f"{day.date} {day.label}" for day in (await client.calendars.get("c")).days]

        await client.calendars.create("c", {"2026-12-31": "mine"}, description="ours")
        assert (await taken("2026-12-25,Christmas\n2026-12-26,B\n")).code == 0
        assert await stored() == ["2026-12-25 Christmas", "2026-12-26 B", "2026-12-31 mine"]
        shown = await taken("2026-12-25,Xmas\n", "--replace", "--dry-run")
        assert shown.json == [{"date": "2026-12-25", "label": "Xmas"}]
        bad = await taken("2026-12-25,A\n2026-02-30,B\n", "--replace")
        assert (bad.code, "line 2" in bad.err, len(await stored())) == (2, True, 3)
        assert (await taken("2026-12-25,Xmas\n", "--replace")).code == 0
        assert await stored() == ["2026-12-25 Xmas"]
        assert (await client.calendars.get("c")).description == "ours"

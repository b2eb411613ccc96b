"""Extracts the calendar attachments of a saved email (.eml)."""

from __future__ import annotations

import re
from collections.abc import Iterator
from email import message_from_bytes, policy
from email.message import EmailMessage

from . import CalendarRefused

HEAD_BYTES = 64 * 1024
_IS_MAIL = re.compile(
    rb"\A(?:>?From .*\r?\n)?[!-9;-~]+:[ \t].*(?:\r?\n.+)*?\r?\n(?:mime-version|content-type):", re.I
)
TYPES = ("text/calendar", "application/ics", "text/csv")
ENDINGS = (".ics", ".ical", ".vcs", ".csv")


def calendar_parts(raw: bytes) -> list[tuple[bytes, str]]:
    """Returns the attached calendars, each with its declared character set. A file that is not a
    mail is returned as the only part."""
    if _IS_MAIL.match(raw[:HEAD_BYTES]) is None:
        return [(raw, "")]
    message = message_from_bytes(raw, policy=policy.default)
    parts = list(_calendars(message))
    if not parts:
        raise CalendarRefused("no calendar is attached to this mail: expected an ICS or CSV file")
    return parts


def _calendars(message: EmailMessage) -> Iterator[tuple[bytes, str]]:
    for part in message.walk():
        name = (part.get_filename() or "").lower()
        if part.get_content_type() in TYPES or name.endswith(ENDINGS):
            content = part.get_payload(decode=True)
            if isinstance(content, bytes) and content.strip():
                yield content, part.get_content_charset() or ""

"""Extracts the calendar attachments of a saved email (.eml)."""

import re
from collections.abc import Iterator
from email import message_from_bytes, policy
from email.message import EmailMessage

from ...wire.parsing.text_encodings import encoding_of
from . import CalendarRefused, decode_calendar

HEAD_BYTES = 64 * 1024
_IS_MAIL = re.compile(
    rb"\A(?:>?From .*\r?\n)?[!-9;-~]+:[ \t].*(?:\r?\n.+)*?\r?\n(?:mime-version|content-type):", re.I
)
TYPES = ("text/calendar", "application/ics", "text/csv")
ESCAPED = ("base64", "quoted-printable")
ENDINGS = (".ics", ".ical", ".vcs", ".csv")


def calendar_parts(raw: bytes) -> list[tuple[bytes, str]]:
    """Returns the attached calendars, each with its declared character set. A file that is not a
    mail is returned as the only part."""
    is_plain = encoding_of(raw) == "utf-8"  # The parts of such a mail may have any encoding.
    mail = raw if is_plain else decode_calendar(raw, "").encode()
    if _IS_MAIL.match(mail[:HEAD_BYTES]) is None:
        return [(raw, "")]
    message = message_from_bytes(mail, policy=policy.default)
    parts = list(_calendars(message, is_plain))
    if not parts:
        raise CalendarRefused("no calendar is attached to this mail: expected an ICS or CSV file")
    return parts


def _calendars(message: EmailMessage, is_plain: bool) -> Iterator[tuple[bytes, str]]:
    for part in message.walk():
        name = (part.get_filename() or "").lower()
        if part.get_content_type() in TYPES or name.endswith(ENDINGS):
            content = part.get_payload(decode=True)
            if isinstance(content, bytes) and content.strip():
                is_escaped = part.get("Content-Transfer-Encoding", "").lower() in ESCAPED
                has_own_charset = is_plain or is_escaped
                yield content, part.get_content_charset("") if has_own_charset else ""

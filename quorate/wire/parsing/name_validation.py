"""Validates user-chosen names, so that they contain no invisible characters."""

import re

# Zero-width joiners are allowed only where they are visible: in composed emoji, Persian or Hindi.
# Elsewhere they would create different names that look identical.
_JOINERS = "\u200c\u200d"
_JOINABLE = rf"[^\0-\u02ff{_JOINERS}]"
_JOINED = re.compile(rf"(?<={_JOINABLE})[{_JOINERS}](?={_JOINABLE})")


def is_printable(text: str) -> bool:
    return text.isprintable() or _JOINED.sub("", text).isprintable()


def is_label(text: str) -> bool:
    """Returns whether `text` is printable and has no leading or trailing whitespace."""
    return (text.isprintable() or is_printable(text)) and text == text.strip()

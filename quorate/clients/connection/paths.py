"""Paths of single things, like `/v1/queues/mail/pause`. Names are the users' own words."""

from __future__ import annotations

from urllib.parse import quote

from ...errors import ValidationError

FOLDERS = (".", "..")  # to every URL, also if they are written with percent signs


def path_of(noun: str, name: str, *verbs: str) -> str:
    """Raises ValidationError for a name that no path can have."""
    if not name or name in FOLDERS:
        what = "job" if noun == "dlq" else noun.rpartition("/")[2].removesuffix("s")
        given = f"{name!r} is none that an address can have" if name else "an empty text was given"
        raise ValidationError(f"say which {what} is meant: {given}")
    return "/".join(["/v1", noun, quote(name, safe=""), *verbs])

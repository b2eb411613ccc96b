"""Secrets within addresses. What an address is made of is decided before they are put in: a
password may have any character, and no part of it may pass for a host, which errors name."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple, Self
from urllib.parse import quote, unquote, urlsplit

# The name is that of the cluster: `red.key` is what the tenant red calls key.
REFERENCE = re.compile(r"secret://((?:[a-z0-9][a-z0-9_-]{0,39}\.)?[A-Za-z0-9_-]{1,100})")
OWN_REFERENCE = re.compile(r"secret://([A-Za-z0-9_-]{1,100})")  # names no tenant
ENDS_HOST = frozenset("/?#")
# After = a secret is one value, whatever stands in it; all but these characters are escaped there.
IN_VALUE = "/:~!$'()*,;=@?%"

Value = Callable[[str], str]  # of the secret of this name


def filled(text: str, value: Value) -> str:
    """With secrets in place of references, as they are."""
    return REFERENCE.sub(lambda found: value(found[1]), text)


def filled_url(url: str, value: Value, reference: re.Pattern[str] = REFERENCE) -> str:
    """The same for an address of HTTP. One that is a secret as a whole stays as it is."""
    if whole := reference.fullmatch(url):
        return value(whole[1])
    bare = reference.sub(lambda found: "s" * len(found[0]), url)  # everything has its place still
    start = bare.find("://") + 3
    host_end = next((at for at in range(start, len(bare)) if bare[at] in ENDS_HOST), len(bare))
    user_end, query = bare.rfind("@", start, host_end), bare.find("?", start)

    def put(found: re.Match[str]) -> str:
        at, text = found.start(), value(found[1])
        if at < user_end:
            return quote(text, safe="%" if _is_escaped(text) else "")
        if 0 <= query < at and bare[at - 1] == "=":
            return quote(text, safe=IN_VALUE)
        return text.replace("#", "%23")

    return reference.sub(put, url)


def _is_escaped(password: str) -> bool:
    """Whether %2F in it is a slash, as elsewhere in addresses: there was no other way to write one.
    Whoever has a slash as it is has escaped nothing."""
    return not ENDS_HOST & {*password}


class MailAddress(NamedTuple):
    """`smtp://user:password@host:587`, or smtps:// for a server that is encrypted from the
    beginning on."""

    host: str
    port: int  # 0: the usual one
    user: str
    password: str
    is_safe: bool

    @classmethod
    def parse(cls, text: str, value: Value | None = None) -> Self:
        """With secrets in place of references, if `value` knows them. The last @ ends the password,
        so that it may have any character. ValueError, which repeats nothing of it."""
        if value is not None and "@" not in text:
            text, value = filled(text, value), None
        scheme, _, rest = text.partition("://")
        person, _, place = rest.rpartition("@")
        user = REFERENCE.match(person)
        name = user[0] if user else person.partition(":")[0]
        password = person[len(name) + 1 :]
        if value is not None:
            place = filled(place, value)
        try:
            parts = urlsplit(f"//{place}")
            host, port = parts.hostname, parts.port
        except ValueError:
            host = port = None
        if scheme.lower() not in ("smtp", "smtps") or not host:
            raise ValueError("its address has to look like smtp://user:password@host:587")
        return cls(
            host, port or 0, _read(name, value), _read(password, value), scheme.lower() == "smtps"
        )


def _read(text: str, value: Value | None) -> str:
    """A name or password, as the server wants it."""
    text = text if value is None else filled(text, value)
    return unquote(text) if _is_escaped(text) else text

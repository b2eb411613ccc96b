"""Substitutes secrets into URLs. A URL is split into its parts first, so that no part of a password
can be mistaken for the host, which error messages show."""

import re
from collections.abc import Callable
from urllib.parse import quote, unquote, urlsplit

from ...system.smtp_server import SmtpServer

# Matches a cluster-wide name: `red.key` is the secret `key` of the tenant `red`.
REFERENCE = re.compile(r"secret://((?:[a-z0-9][a-z0-9_-]{0,39}\.)?[A-Za-z0-9_-]{1,100})")
OWN_REFERENCE = re.compile(r"secret://([A-Za-z0-9_-]{1,100})")  # Without a tenant.
ENDS_HOST = frozenset("/?#")
# The characters that are not escaped when a secret is a query parameter's value.
IN_VALUE = "/:~!$'()*,;=@?%"

SecretLookup = Callable[[str], str]  # Returns a secret's value by its name.


def fill_secrets_in_text(text: str, value: SecretLookup) -> str:
    """Replaces secret references with their values, without escaping."""
    return REFERENCE.sub(lambda found: value(found[1]), text)


def fill_secrets_in_url(
    url: str, value: SecretLookup, reference: re.Pattern[str] = REFERENCE
) -> str:
    """Replaces secret references in an HTTP URL, escaping each value for its position. If the whole
    URL is one reference, its value is returned unescaped."""
    if full_match := reference.fullmatch(url):
        return value(full_match[1])
    masked_url = reference.sub(lambda found: "s" * len(found[0]), url)  # This keeps all offsets.
    start = masked_url.find("://") + 3
    host_end = next(
        (at for at in range(start, len(masked_url)) if masked_url[at] in ENDS_HOST), len(masked_url)
    )
    user_end, query_start = masked_url.rfind("@", start, host_end), masked_url.find("?", start)

    def substitute(found: re.Match[str]) -> str:
        at, text = found.start(), value(found[1])
        if at < user_end:
            return quote(text, safe="%" if _is_escaped(text) else "")
        if 0 <= query_start < at and masked_url[at - 1] == "=":
            return quote(text, safe=IN_VALUE)
        return text.replace("#", "%23")

    return reference.sub(substitute, url)


def _is_escaped(password: str) -> bool:
    """Returns whether a password is treated as already percent-encoded, which is the case unless it
    contains a literal /, ? or #."""
    return not ENDS_HOST & {*password}


def parse_smtp_url(text: str, value: SecretLookup | None = None) -> SmtpServer:
    """Parses an SMTP URL, resolving secrets with `value` if given. The last @ ends the password, so
    it may contain any character. Raises a ValueError that does not quote the URL."""
    if value is not None and "@" not in text:
        text, value = fill_secrets_in_text(text, value), None
    scheme, _, rest = text.partition("://")
    user_info, _, host_and_port = rest.rpartition("@")
    user_reference = REFERENCE.match(user_info)
    name = user_reference[0] if user_reference else user_info.partition(":")[0]
    password = user_info[len(name) + 1 :]
    if value is not None:
        host_and_port = fill_secrets_in_text(host_and_port, value)
    try:
        parts = urlsplit(f"//{host_and_port}")
        host, port = parts.hostname, parts.port
    except ValueError:
        host = port = None
    if scheme.lower() not in ("smtp", "smtps") or not host:
        raise ValueError(
            "the mail server is not valid: its address has to look like "
            "smtp://user:password@host:587"
        )
    return SmtpServer(
        host,
        port or 0,
        _read_credential(name, value),
        _read_credential(password, value),
        scheme.lower() == "smtps",
    )


def _read_credential(text: str, get_secret: SecretLookup | None) -> str:
    """Returns a user name or password with secrets resolved and percent-encoding removed."""
    text = text if get_secret is None else fill_secrets_in_text(text, get_secret)
    return unquote(text) if _is_escaped(text) else text

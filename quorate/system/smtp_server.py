"""The address of a mail server. It is apart from `outgoing.mail`, so that parsing an address loads
neither smtplib nor aiohttp."""

from typing import NamedTuple


class SmtpServer(NamedTuple):
    """A parsed `smtp://user:password@host:587`. `is_safe` is true for smtps:// (implicit TLS)."""

    host: str
    port: int  # 0 means the default port.
    user: str
    password: str
    is_safe: bool

"""Reloads changed TLS files and warns before a certificate expires, for Raft and for the API."""

import logging
import re
import ssl
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, ClassVar

from cluster.utils.node_warning import NodeWarning

logger = logging.getLogger("quorate.consensus.tls")

EXPIRY_WARNING = timedelta(days=21)
DAY = timedelta(days=1)

Stamps = list[tuple[int, int, int]]
Chain = Sequence[Mapping[str, Any]]  # A certificate and then its CAs, in the form of `getpeercert`.


class CertificateFiles(ABC):
    """TLS files that are loaded together, and again whenever one of them changes.

    `paths` has the files by the names of their settings. If the files are unusable, the constructor
    raises `error_type` with the setting and the fix. Later, the previous files stay in use.
    """

    error_type: ClassVar[type[Exception]]
    used_by: ClassVar[str]  # as in "the API"

    def __init__(self, paths: Mapping[str, Path]) -> None:
        self._paths = paths
        self._last_error = ""
        self._warned_at = datetime.min.replace(tzinfo=UTC)
        self._stamps = self._read_stamps()
        self.expires = self._load()

    @abstractmethod
    def _load(self) -> datetime | None:
        """Put the files into use, and return when this node's certificate among them expires.
        Raises `error_type`, and then changes nothing."""

    def refresh(self) -> bool:
        """Reload the files if they have changed, and return whether the new ones are in use."""
        try:
            if (stamps := self._read_stamps()) == self._stamps:
                return False
            self.expires = self._load()
        except self.error_type as error:
            if str(error) != self._last_error:
                text = "the changed certificate is not used: %s (%s keeps its previous certificate)"
                logger.error(text, error, self.used_by)
            self._last_error = str(error)
            return False
        self._stamps, self._last_error = stamps, ""
        until = "" if self.expires is None else f", valid until {self.expires:%Y-%m-%d %H:%M} UTC"
        logger.info("%s now uses a new certificate%s", self.used_by, until)
        return True

    def days_left(self, now: datetime | None = None) -> float | None:
        if self.expires is None:
            return None
        return round((self.expires - (now or datetime.now(UTC))) / DAY, 2)

    def warn_of_expiry(self, now: datetime | None = None) -> bool:
        """Log a warning, at most once a day, if the certificate expires soon."""
        now = now or datetime.now(UTC)
        warnings = expiry_warnings(self.used_by, self.days_left(now))
        if not warnings or now - self._warned_at < DAY:
            return False
        self._warned_at = now
        logger.warning("%s", warnings[0].text)
        return True

    def _read_stamps(self) -> Stamps:
        stamps = []
        for setting, path in self._paths.items():
            try:
                stat = path.stat()  # Kubernetes replaces the target of a symbolic link.
            except OSError as error:
                raise self.error_type(
                    f"{setting} = '{path}' cannot be read: {error.strerror}; correct the path, or "
                    "make the file with: quorate tls ca, quorate tls cert"
                ) from error
            stamps.append((stat.st_ino, stat.st_size, stat.st_mtime_ns))
        return stamps


def expiry_warnings(used_by: str, days_left: float | None) -> list[NodeWarning]:
    """Return the warning for a certificate that expires soon, or nothing."""
    if days_left is None or days_left * DAY > EXPIRY_WARNING:
        return []
    when = f"expires in {days_left:.1f} days" if days_left > 0 else "has expired"
    return [
        NodeWarning(
            f"certificate.{used_by}",
            f"The TLS certificate of {used_by} {when}. Replace its files, and those of its CA if "
            "that expires first. The node reloads them without a restart.",
        )
    ]


def handshake_in_memory(server: ssl.SSLContext, client: ssl.SSLContext) -> Chain:
    """Return the server's certificates as the client has verified them. Raises SSLError."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialer = client.wrap_bio(down, up, server_side=False)
    waiting = [dialer, server.wrap_bio(up, down, server_side=True)]
    while waiting:
        for side in tuple(waiting):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            waiting.remove(side)
    # The public method does not decode the certificates.
    chain = dialer._sslobj.get_verified_chain()  # type: ignore[attr-defined]
    return [certificate.get_info() for certificate in chain]


def expiry_of(chain: Chain) -> datetime:
    """Return when the first certificate of the chain expires."""
    seconds = min(ssl.cert_time_to_seconds(certificate["notAfter"]) for certificate in chain)
    return datetime.fromtimestamp(seconds, UTC)


def refuse_password() -> str:
    raise ValueError(
        "the private key is protected by a password, which cannot be entered at a restart; "
        "remove the password from the key"
    )


def ssl_error_text(error: Exception) -> str:
    """Return an ssl error's text without its library prefix and source location."""
    text = str(getattr(error, "strerror", None) or error)
    return re.sub(r"^\[[^]]*\] | \(_ssl\.c.*$", "", text)

"""The certificate authority and client certificate for connections to the cluster.

They apply to no other connection of the process. The files are read again when they change, so
certificates can be renewed without a restart.
"""

import os
import ssl
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from .credential_paths import absolute_path, path_in_variable

TlsPath = str | os.PathLike[str] | None
POLL_SECONDS = 1.0  # The minimum time between two checks of the files.


class TlsFiles:
    """Supplies the TLS context. Raises ValueError if a file is unusable."""

    def __init__(self, ca: TlsPath = None, cert: TlsPath = None, key: TlsPath = None) -> None:
        self.ca = absolute_path(ca or path_in_variable("QUORATE_TLS_CA"))
        self.cert = absolute_path(cert or path_in_variable("QUORATE_TLS_CERT"))
        # The key in the environment belongs to the certificate in the environment.
        self.key = (
            absolute_path(key or (None if cert else path_in_variable("QUORATE_TLS_KEY")))
            or self.cert
        )
        if self.key and not self.cert:
            raise ValueError(
                "a TLS key needs its certificate: also set tls_cert, --tls-cert or QUORATE_TLS_CERT"
            )
        self.is_configured = bool(self.ca or self.cert)
        self._context: ssl.SSLContext | None = None
        self._made_for: object = None
        self._file_signatures: object = None
        self._checked_at = 0.0
        if self.is_configured:
            self.context()

    def replace(self, ca: TlsPath, cert: TlsPath, key: TlsPath) -> TlsFiles:
        """Returns a copy in which the given files take precedence."""
        return TlsFiles(ca or self.ca, cert or self.cert, key or (None if cert else self.key))

    def options(self) -> dict[str, Any]:
        """Returns the arguments that give another client the same files."""
        return {"tls_ca": self.ca, "tls_cert": self.cert, "tls_key": self.key}

    def context(self) -> ssl.SSLContext:
        """Returns the context for a new connection."""
        # gevent and truststore replace the class, and a fork may copy a context that is locked.
        made_for, now = (os.getpid(), ssl.SSLContext), time.monotonic()
        if self._context is None:
            self._file_signatures, self._context = self._signatures(), self._load()
        elif made_for != self._made_for or now - self._checked_at >= POLL_SECONDS:
            self._checked_at, signatures = now, self._signatures()
            if (made_for, signatures) != (self._made_for, self._file_signatures):
                with suppress(ValueError):  # A renewal may have replaced only one file so far.
                    self._context, self._file_signatures = self._load(), signatures
        self._made_for = made_for
        return self._context

    def _signatures(self) -> object:
        try:
            stats = [Path(file).stat() for file in (self.ca, self.cert, self.key) if file]
        except OSError:
            return None
        return [(stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in stats]

    def _load(self) -> ssl.SSLContext:
        try:
            context = ssl.create_default_context(cafile=self.ca)
        except OSError as error:
            raise ValueError(
                f"the certificate authority {self.ca!r} cannot be loaded ({error.strerror}): set "
                "tls_ca, --tls-ca or QUORATE_TLS_CA to a readable PEM file"
            ) from None
        try:
            if self.cert:
                context.load_cert_chain(self.cert, self.key, self._refuse_password)
        except OSError as error:
            raise ValueError(
                f"the client certificate {self.cert!r} cannot be loaded with the key in "
                f"{self.key!r} ({error.strerror}): set tls_cert and tls_key "
                "(QUORATE_TLS_CERT and QUORATE_TLS_KEY) to readable PEM files that belong together"
            ) from None
        return context

    def _refuse_password(self) -> NoReturn:
        """Keeps OpenSSL from asking for a password on the terminal."""
        raise ValueError(
            f"the TLS key in {self.key!r} has a password: remove it with `openssl pkey`"
        )

"""TLS for the API: the node's server certificate, and the CAs that it trusts for other nodes.

The certificate is reloaded when its files change. Open connections are not affected.
"""

from __future__ import annotations

import logging
import ssl
from pathlib import Path

from cluster.consensus.network.tls import read_file_stamps
from cluster.settings import Settings
from cluster.startup.preflight import NodeStartError

log = logging.getLogger("quorate.api")

CHECK_INTERVAL_S = 5.0
Stamps = tuple[tuple[int, int, int], ...]


class ServerCertificate:
    """The API's reloadable TLS certificate. The constructor raises NodeStartError, which names the
    setting to fix, if the files are not usable."""

    def __init__(self, cert: Path, key: Path) -> None:
        self._cert, self._key = cert, key
        self._stamps = self._read_stamps()
        self._logged_error = ""
        # The listener keeps one context. Loading a certificate with another key type into it would
        # add to the old one instead of replacing it, so each certificate gets its own context.
        self._current = self.context = self._load()
        self.context.sni_callback = self._select_current

    @classmethod
    def of(cls, settings: Settings) -> ServerCertificate | None:
        if settings.http_tls_cert is None or settings.http_tls_key is None:
            return None
        return cls(settings.http_tls_cert, settings.http_tls_key)

    def refresh(self) -> None:
        """Reloads the files if they changed. Invalid files are logged once and ignored."""
        try:
            stamps = self._read_stamps()
            if stamps == self._stamps:
                return
            self._current = self._load()
        except NodeStartError as error:
            if str(error) != self._logged_error:
                log.error(
                    "the changed certificate is not used: %s (the API keeps serving its previous "
                    "TLS certificate)",
                    error,
                )
            self._logged_error = str(error)
            return
        self._stamps, self._logged_error = stamps, ""
        log.info("the API now serves its new certificate")

    def _select_current(
        self, connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, context: ssl.SSLContext
    ) -> None:
        """Selects the current certificate. It runs at every handshake, even without SNI."""
        connection.context = self._current

    def _load(self) -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        try:
            context.load_cert_chain(self._cert, self._key, _refuse_password)
        except (OSError, ValueError) as error:
            text = getattr(error, "strerror", None) or str(error)
            raise NodeStartError(
                f"http_tls_cert = '{self._cert}' and http_tls_key = '{self._key}' are not a "
                f"certificate and its key in PEM form ({text}): give two that were made together"
            ) from error
        return context

    def _read_stamps(self) -> Stamps:
        files = (("http_tls_cert", self._cert), ("http_tls_key", self._key))
        return read_file_stamps(files, NodeStartError)


def _refuse_password() -> str:
    raise ValueError(
        "the private key is protected by a password, which nobody can type at a restart; remove "
        "the password"
    )


def peer_ssl_context(settings: Settings) -> ssl.SSLContext | bool:
    """Returns aiohttp's `ssl` argument for requests to other nodes. It trusts the cluster's CA and
    the system's CAs. Raises NodeStartError."""
    authority = settings.http_tls_ca or settings.raft_tls_ca
    if settings.http_tls_cert is None or authority is None:
        return True
    context = ssl.create_default_context()
    try:
        context.load_verify_locations(authority)
    except (OSError, ValueError) as error:
        raise NodeStartError(
            f"http_tls_ca = '{authority}' holds no certificate in PEM form: give the ca.crt that "
            "quorate tls ca has made"
        ) from error
    return context

"""TLS for the API: the node's server certificate, and the CAs that it trusts for other nodes.

Both are reloaded when their files change. Open connections are not affected.
"""

import logging
import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cluster.consensus.network.certificate_files import (
    CertificateFiles,
    expiry_of,
    handshake_in_memory,
    refuse_password,
    ssl_error_text,
)
from cluster.settings import Settings
from cluster.startup.preflight import NodeStartError

log = logging.getLogger("quorate.api")

CHECK_INTERVAL_S = 5.0
VERIFY_NO_CHECK_TIME = 0x200000  # OpenSSL's X509_V_FLAG_NO_CHECK_TIME


class ServerCertificate(CertificateFiles):
    """The API's certificate. `context` is for the listener.

    A certificate that other nodes would refuse never replaces one that they accept. Otherwise it is
    used, because clients may trust CAs that the node does not know.
    """

    error_type = NodeStartError
    used_by = "the API"

    def __init__(self, cert: Path, key: Path, authority: Path | None = None) -> None:
        self._cert, self._key = cert, key
        self._authorities = None if authority is None else PeerAuthorities(authority)
        self._was_accepted = False  # whether the current certificate passed `_verify` when loaded
        paths = {"http_tls_cert": cert, "http_tls_key": key}
        super().__init__(paths if authority is None else {**paths, "http_tls_ca": authority})
        # The listener keeps one context. Loading a certificate with another key type into it would
        # add to the old one instead of replacing it, so each certificate gets its own context.
        self.context = self._current
        self.context.sni_callback = self._select_current

    @classmethod
    def of(cls, settings: Settings) -> ServerCertificate | None:
        if settings.http_tls_cert is None or settings.http_tls_key is None:
            return None
        return cls(settings.http_tls_cert, settings.http_tls_key, _authority_of(settings))

    def gauges(self) -> dict[str, float]:
        days_left = self.days_left()
        return {} if days_left is None else {"quorate_http_tls_days_left": days_left}

    def _select_current(
        self, connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, context: ssl.SSLContext
    ) -> None:
        """Selects the current certificate. It runs at every handshake, even without SNI."""
        connection.context = self._current

    def _load(self) -> datetime | None:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        try:
            context.load_cert_chain(self._cert, self._key, refuse_password)
        except (OSError, ValueError) as error:
            raise NodeStartError(
                f"http_tls_cert = '{self._cert}' and http_tls_key = '{self._key}' are not a "
                f"certificate and its key in PEM form ({ssl_error_text(error)}): give two that "
                "were made together"
            ) from error
        try:
            expires: datetime | None = self._verify(context)
            self._was_accepted = True
        except OSError as error:
            if self._is_accepted():
                raise NodeStartError(
                    f"http_tls_cert = '{self._cert}' would be refused: {ssl_error_text(error)}; "
                    "give a valid certificate, and add its CA to http_tls_ca if you use that"
                ) from error
            expires = self._read_expiry(context)
            self._was_accepted = False
        self._current: ssl.SSLContext = context
        return expires

    def _is_accepted(self) -> bool:
        return self._was_accepted and self.expires is not None and self.expires > datetime.now(UTC)

    def _verify(self, server: ssl.SSLContext) -> datetime:
        """Verifies a certificate as other nodes do, apart from its host names, and returns its
        expiry. Without a configured CA, any issuer passes. Raises OSError."""
        if self._authorities is None:
            return expiry_of(handshake_in_memory(server, self._trusting_client()))
        self._authorities.refresh()
        client = self._authorities.context
        client.check_hostname = False
        return expiry_of(handshake_in_memory(server, client))

    def _trusting_client(self) -> ssl.SSLContext:
        """Returns a client that trusts the certificates in `http_tls_cert` themselves."""
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname = False
        client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        client.load_verify_locations(self._cert)
        return client

    def _read_expiry(self, server: ssl.SSLContext) -> datetime | None:
        """Returns the expiry of a certificate that has failed `_verify`. The ssl module decodes
        only certificates that it has verified, so this client ignores their dates."""
        try:
            client = self._trusting_client()
            client.verify_flags |= VERIFY_NO_CHECK_TIME
            if self._authorities is not None:
                client.load_verify_locations(self._authorities.path)
            return expiry_of(handshake_in_memory(server, client))
        except OSError as error:
            log.warning(
                "clients may refuse http_tls_cert = '%s', and this node cannot warn of its "
                "expiry: %s",
                self._cert,
                ssl_error_text(error),
            )
            return None


class PeerAuthorities(CertificateFiles):
    """The cluster's CAs and the system's CAs."""

    error_type = NodeStartError
    used_by = "the client for other nodes' APIs"

    def __init__(self, authority: Path) -> None:
        self.path = authority
        super().__init__({"http_tls_ca": authority})

    def _load(self) -> None:
        context = ssl.create_default_context()
        try:
            context.load_verify_locations(self.path)
        except (OSError, ValueError) as error:
            raise NodeStartError(
                f"http_tls_ca = '{self.path}' holds no certificate in PEM form: give the "
                "ca.crt that quorate tls ca has made"
            ) from error
        self.context = context


class _PeerContext(ssl.SSLContext):
    """Gives each new connection the current CAs. An aiohttp session keeps one context, and a
    context cannot forget a CA."""

    authorities: PeerAuthorities

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        self.authorities.refresh()
        return self.authorities.context.wrap_bio(*arguments, **options)


def _authority_of(settings: Settings) -> Path | None:
    return settings.http_tls_ca or settings.raft_tls_ca


def peer_ssl_context(settings: Settings) -> ssl.SSLContext | bool:
    """Returns aiohttp's `ssl` argument for requests to other nodes. Raises NodeStartError."""
    authority = _authority_of(settings)
    if settings.http_tls_cert is None or authority is None:
        return True
    context = _PeerContext(ssl.PROTOCOL_TLS_CLIENT)
    context.authorities = PeerAuthorities(authority)
    return context

"""Mutual TLS between members: loads and checks certificates, and explains failures.

Both sides present a certificate from the cluster's CA. It must contain the node's id as the URI
`quorate://node/<id>`, so other certificates from the same CA cannot act as members. Changed files
are reloaded, without affecting established links.
"""

import logging
import ssl
from collections.abc import Mapping
from datetime import datetime
from typing import Any
from urllib.parse import unquote

from cluster.consensus.network.certificate_files import (
    CertificateFiles,
    Chain,
    expiry_of,
    handshake_in_memory,
    refuse_password,
    ssl_error_text,
)
from cluster.consensus.public_types import ConsensusStartError, TlsFiles

logger = logging.getLogger("quorate.consensus.tls")

NODE_URI = "quorate://node/"

# Maps text in an ssl error to a counter name. The first match wins.
_REASONS = (
    ("PEER_DID_NOT_RETURN_A_CERTIFICATE", "tls_no_certificate"),
    ("certificate has expired", "tls_expired"),
    ("not yet valid", "tls_not_yet_valid"),
    ("CERTIFICATE_VERIFY_FAILED", "tls_other_authority"),
    ("WRONG_VERSION_NUMBER", "tls_on_one_side"),
    ("HTTP_REQUEST", "tls_on_one_side"),
    ("ALERT", "tls_refused_by_peer"),
)


def certificate_node_ids(certificate: Mapping[str, Any] | None) -> frozenset[str]:
    """Return the node ids in a certificate that the ssl module has verified."""
    names = (certificate or {}).get("subjectAltName", ())
    return frozenset(
        unquote(value.removeprefix(NODE_URI))
        for kind, value in names
        if kind == "URI" and value.startswith(NODE_URI)
    )


def tls_failure_reason(error: BaseException) -> str:
    """Return the counter name for a failed TLS handshake."""
    text = str(error)
    if isinstance(error, ssl.SSLError):
        return next((reason for pattern, reason in _REASONS if pattern in text), "tls_failed")
    return "handshake_timeout" if isinstance(error, TimeoutError) else "connection_lost"


def check_tls(files: TlsFiles, node_id: str) -> None:
    """Validate the TLS files without side effects. Raises ConsensusStartError."""
    TlsContexts(files, node_id)


class TlsContexts(CertificateFiles):
    """This node's server and client TLS contexts, which are validated together before use."""

    error_type = ConsensusStartError
    used_by = "Raft"

    def __init__(self, files: TlsFiles, node_id: str) -> None:
        self._files = files
        self._node_id = node_id
        super().__init__(
            {"raft_tls_ca": files.ca, "raft_tls_cert": files.cert, "raft_tls_key": files.key}
        )

    @property
    def server(self) -> ssl.SSLContext:
        return self._server

    @property
    def client(self) -> ssl.SSLContext:
        return self._client

    def _load(self) -> datetime:
        server = self._context(ssl.PROTOCOL_TLS_SERVER)
        client = self._context(ssl.PROTOCOL_TLS_CLIENT)
        chain = self._handshake_with_self(server, client)
        certificate = chain[0]
        if self._node_id not in certificate_node_ids(certificate):
            certificate_ids = ", ".join(sorted(certificate_node_ids(certificate))) or "no node"
            raise ConsensusStartError(
                f"raft_tls_cert = '{self._files.cert}' is for {certificate_ids}, this node is "
                f"{self._node_id}; issue one with: quorate tls cert --node {self._node_id}"
            )
        if self._files.key.stat().st_mode & 0o007:
            logger.warning(
                "%s can be read by every user of this machine: chmod 600 it", self._files.key
            )
        self._server, self._client = server, client
        return expiry_of(chain)

    def _context(self, protocol: int) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3  # All peers are Quorate nodes.
        context.check_hostname = False  # the node id is checked instead: addresses may be aliases
        context.verify_mode = ssl.CERT_REQUIRED
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0  # Without session resumption, every link is fully verified.
        files = self._files
        try:
            context.load_verify_locations(files.ca)
        except (OSError, ValueError) as error:
            raise ConsensusStartError(
                f"raft_tls_ca = '{files.ca}' holds no certificate in PEM form "
                f"({ssl_error_text(error)}); give the ca.crt that quorate tls ca has made"
            ) from error
        try:
            context.load_cert_chain(files.cert, files.key, refuse_password)
        except (OSError, ValueError) as error:
            raise ConsensusStartError(self._explain(error)) from error
        return context

    def _explain(self, error: Exception) -> str:
        files, text = self._files, ssl_error_text(error)
        if isinstance(error, PermissionError):
            return f"raft_tls_key = '{files.key}' cannot be read: {text}; correct its owner or mode"
        if "KEY_VALUES_MISMATCH" in str(error):
            return (
                f"raft_tls_key = '{files.key}' does not belong to raft_tls_cert = '{files.cert}'; "
                "give the two files that were made together"
            )
        if isinstance(error, ValueError):
            return f"raft_tls_key = '{files.key}': {text}"
        return (
            f"raft_tls_cert = '{files.cert}' and raft_tls_key = '{files.key}' are not a "
            f"certificate and its key in PEM form ({text})"
        )

    def _handshake_with_self(self, server: ssl.SSLContext, client: ssl.SSLContext) -> Chain:
        """Run a handshake with this node's own contexts, in memory, to find what peers would
        reject."""
        try:
            return handshake_in_memory(server, client)
        except ssl.SSLError as error:
            fix = "issue a new one with: quorate tls cert"
            if tls_failure_reason(error) == "tls_other_authority":
                fix = f"it must be signed by raft_tls_ca = '{self._files.ca}'; {fix}"
            raise ConsensusStartError(
                f"raft_tls_cert = '{self._files.cert}' would be refused by the other nodes: "
                f"{ssl_error_text(error)}; {fix}"
            ) from error

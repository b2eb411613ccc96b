"""Finds out why a node that runs cannot serve its application."""

import asyncio
import ssl
from urllib.parse import urlsplit

lazy from ...node import Node

HANDSHAKE_SECONDS = 2.0
LEADERLESS_SECONDS = 10.0  # On a busy machine, the first handshakes of a healthy node can time out.


def refusal_by_peers(node: Node) -> str | None:
    """Returns a message if so many voters refuse the node that the rest are no majority."""
    if node.leader_watch.leaderless_s() < LEADERLESS_SECONDS:
        return None
    voters = node.raft.voters()
    refusals = [
        f"{peer.id} ({peer.refusal})"
        for peer in node.raft.consensus.peers()
        if peer.refusal and not peer.connected and peer.id in voters
    ]
    if not refusals or 2 * len(refusals) < len(voters):
        return None
    return (
        f"the node's connections are refused: {', '.join(refusals)}. A node that is added to a "
        "running cluster needs that cluster's secret, an empty data folder and QUORATE_JOIN=true "
        "(--join)"
    )


async def certificate_failure(url: str, context: ssl.SSLContext) -> str | None:
    """Returns a message if `context` refuses the certificate at `url`. Raises OSError if the node
    does not answer."""
    address = urlsplit(url)
    try:
        async with asyncio.timeout(HANDSHAKE_SECONDS):
            _, writer = await asyncio.open_connection(address.hostname, address.port, ssl=context)
    except ssl.SSLCertVerificationError as error:
        return (
            f"the application refuses the certificate of {url} ({error.verify_message}): the "
            "certificate must be valid for the host in advertise_http, and its authority must be "
            "in http_tls_ca or QUORATE_TLS_CA"
        )
    writer.transport.abort()
    return None

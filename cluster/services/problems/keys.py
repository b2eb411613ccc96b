"""Finds the API keys that are in use and about to expire, or that have ended but are presented."""

from datetime import UTC, datetime

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.access.rows import RevokedKey
from cluster.services.access.principals import prefix_for_tenant
from cluster.services.problems.finding import Finding, Findings


def _time_text(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


def expiring_keys(node: NodeParts) -> Findings:
    for key, until_ms in node.expiring_keys.in_use():
        facts = {
            "what": "API key" if until_ms == key.expires_ms else "the previous secret of API key",
            "id": key.id,
            "at": _time_text(until_ms),
        }
        owner = prefix_for_tenant(key.tenant)
        yield Finding("key_expiring", (key.id, until_ms), key.name, facts, owner=owner)


def presented_ended_keys(node: NodeParts) -> Findings:
    for key, last in node.key_sightings.refused_keys():
        what = "API key"
        if isinstance(key, RevokedKey):
            ended = f"was revoked at {_time_text(key.revoked_ms)}"
        elif 0 < key.expires_ms <= last.at_ms:
            ended = f"expired at {_time_text(key.expires_ms)}"
        else:
            what = "the previous secret of API key"
            ended = "has expired"
        facts = {
            "what": what,
            "id": key.id,
            "ended": ended,
            "address": last.address or "an unknown address",
            "at": _time_text(last.at_ms),
        }
        owner = prefix_for_tenant(key.tenant)
        yield Finding("ended_key_presented", (key.id,), key.name, facts, owner=owner)

"""Asks the followers for their warnings, such as a lack of memory, which only they know."""

import asyncio

import aiohttp
import msgspec

from cluster.actors.node_parts import NodeParts
from cluster.api.http.api_key_headers import KEY_HEADER
from cluster.api.nodes.health import REPORT
from cluster.services.access.principals import Keyring
from cluster.services.problems.nodes import is_missing
from cluster.startup.consensus_settings import api_url
from quorate.wire import decoders
from quorate.wire.health import HealthAnswer

ANSWER_S = 3.0


async def follower_warnings(
    node: NodeParts, session: aiohttp.ClientSession
) -> dict[str, dict[str, str]]:
    """Returns the warnings by node and id. A follower that refuses the request has none."""
    raft = node.raft
    if not raft.is_leader:
        return {}
    token = Keyring.of(node).node_token()
    headers = {KEY_HEADER: token} if token else {}
    peers = [peer for peer in raft.consensus.peers() if not is_missing(node, peer)]
    answers = await asyncio.gather(*(_ask(session, api_url(peer.meta), headers) for peer in peers))
    return {peer.id: warnings for peer, warnings in zip(peers, answers, strict=True)}


async def _ask(session: aiohttp.ClientSession, url: str, headers: dict[str, str]) -> dict[str, str]:
    try:
        async with (
            asyncio.timeout(ANSWER_S),
            session.get(
                f"{url}/readyz?verbose={REPORT}", headers=headers, allow_redirects=False
            ) as answer,
        ):
            answer.raise_for_status()
            health = decoders.decode(await answer.read(), type=HealthAnswer)
    except TimeoutError:
        text = f"its API at {url} has not answered the leader within {ANSWER_S:.0f} seconds"
        return {"api": text}
    except aiohttp.ClientError, OSError, msgspec.MsgspecError:
        return {}
    return dict(zip(health.warning_ids or (), health.warnings or (), strict=False))

"""/v1/cluster/reload: has every member read its configuration again."""

import asyncio

import aiohttp
import msgspec

from cluster.actors.node_parts import NodeParts
from cluster.api.http.api_key_headers import KEY_HEADER
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.forwarding import SESSION
from cluster.services.access.principals import Keyring
from cluster.services.access.role_permissions import NODE, RequiredPermission
from cluster.services.base.parameters import Query
from quorate.wire import decoders
from quorate.wire.cluster import NodeReload, ReloadAnswer

routes = Routes("cluster", cells=Cells.NODE)

NODE_PATH = "/v1/cluster/reload/node"
ANSWER_S = 5.0
EMBEDDED = "the node is embedded, and gets its settings from its program: restart that program"


@routes.add(
    "POST",
    "/v1/cluster/reload",
    "Have every member read its configuration again",
    need=RequiredPermission(("admin",), audit_action="reload settings"),
)
async def reload_settings(call: ApiRequest[None, Query]) -> ReloadAnswer:
    """Each member reloads independently. The status is 200 even if some members fail, so check
    each member's `error`."""
    members = sorted(call.node.raft.addresses())
    results = await asyncio.gather(*(_reload_member(call, *member) for member in members))
    return ReloadAnswer(results)


@routes.add(
    "POST",
    NODE_PATH,
    "Have this node read its configuration again (used between nodes)",
    need=NODE,
    local=True,
)
async def reload_node_settings(call: ApiRequest[None, Query]) -> NodeReload:
    return await _reload_here(call.node)


async def _reload_here(node: NodeParts) -> NodeReload:
    if node.reloader is None:
        return NodeReload(node.raft.node_id, error=EMBEDDED)
    return await node.reloader.reload()


async def _reload_member(
    call: ApiRequest[None, Query], node_id: str, url: str | None
) -> NodeReload:
    try:
        async with asyncio.timeout(ANSWER_S):
            if node_id == call.node.raft.node_id:
                return await _reload_here(call.node)
            if url:
                return await _ask_peer(call, node_id, url)
            reason = "it has not connected to the leader"
    except TimeoutError:
        reason = f"no answer within {ANSWER_S:.0f} seconds"
    except (aiohttp.ClientError, OSError, msgspec.MsgspecError) as error:
        reason = str(error) or type(error).__name__
    message = f"the node has not confirmed the reload ({reason}): check the node, and try again"
    return NodeReload(node_id, error=message)


async def _ask_peer(call: ApiRequest[None, Query], node_id: str, url: str) -> NodeReload:
    token = Keyring.of(call.node).node_token()
    headers = {KEY_HEADER: token} if token else {}
    session = call.request.app[SESSION]
    async with session.post(url + NODE_PATH, headers=headers, allow_redirects=False) as response:
        response.raise_for_status()
        result = decoders.decode(await response.read(), type=NodeReload)
    if result.id != node_id:
        message = f"{result.id} answers at this node's address {url}: correct its advertise_http"
        return NodeReload(node_id, error=message)
    return result

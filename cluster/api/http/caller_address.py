"""Tells the address of a request's client, also after nodes have forwarded the request.

A client can forge any header, so the forwarding node signs the address. All cells share the secret.
"""

import hmac
from functools import lru_cache

from aiohttp import web
from multidict import CIMultiDict

from cluster.api.http.api_key_headers import request_api_key
from cluster.machine import views
from cluster.machine.state import State

CALLER_HEADER = "X-Quorate-Caller"


@lru_cache(maxsize=1_024)
def _signed(node_secret: bytes, address: str) -> str:
    message = f"caller {address}".encode(errors="replace")
    return f"{address} {hmac.new(node_secret, message, 'sha256').hexdigest()}"


def caller_address(request: web.Request, state: State) -> str:
    """Returns the address that a node has signed, or else that of the connection."""
    given = request.headers.get(CALLER_HEADER, "")
    activation = views.access_activation(state)
    if given and given.isascii() and activation is not None:
        address = given.partition(" ")[0]
        if hmac.compare_digest(given, _signed(activation.node_secret, address)):
            return address
    return request.remote or ""


def add_caller_address(headers: CIMultiDict[str], request: web.Request, state: State) -> None:
    """Adds the client's address to the headers of a forwarded request that has an API key."""
    activation = views.access_activation(state)
    if activation is not None and request_api_key(request.headers):
        address = caller_address(request, state)
        headers[CALLER_HEADER] = _signed(activation.node_secret, address)

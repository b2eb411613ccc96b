"""Removes payloads, outputs and error messages from responses for keys that may not see them.

This works on the finished response of any route, so a new route is redacted by default.
"""

import asyncio

import msgspec
from aiohttp import web

from cluster.services.access.payload_redaction import redact_payloads
from cluster.services.base.decoding import decode_any_numbers

HIDDEN_HEADER = {"X-Quorate-Payloads": "hidden"}
INLINE_BYTES_MAX = 64 << 10  # Larger responses are redacted in a thread.


async def without_payloads(response: web.StreamResponse) -> web.StreamResponse:
    """Replaces the payloads and outputs in a JSON response with null."""
    if not isinstance(response, web.Response) or not isinstance(response.body, bytes):
        return response
    if response.content_type != "application/json" or not response.body:
        return response
    if len(response.body) > INLINE_BYTES_MAX:
        response.body = await asyncio.to_thread(_redact_body, response.body)
    else:
        response.body = _redact_body(response.body)
    response.headers.update(HIDDEN_HEADER)
    return response


def _redact_body(body: bytes) -> bytes:
    try:
        document = msgspec.json.decode(body)
    except msgspec.DecodeError:
        document = decode_any_numbers(body)
    return msgspec.json.encode(redact_payloads(document))

"""Finds the references to secrets that a client marked in a request body with `quorate.Secret`, and
tells them from ordinary data that only looks like such a reference.

Invariant: a stored payload has the explicit spelling only if the request's headers vouched for it.
The body alone cannot, because the sender may have copied a stranger's bytes into it.
"""

import asyncio

from aiohttp import web

from cluster.services.base.decoding import MSGPACK_TYPES, as_utf8, media_type
from cluster.services.base.errors import ProblemError
from quorate.wire.parsing import secret_references_in_requests as markers
from quorate.wire.parsing.stored_secret_references import EXPLICIT_SECRET, as_text_references

INLINE_BYTES_MAX = 64 << 10  # larger bodies are rewritten in a thread


def needs_resolving(request: web.Request, raw: bytes) -> bool:
    """Returns whether a request body may have references to secrets that `resolved_body` must
    rewrite. A zero byte near the start means UTF-16 or UTF-32, in which a byte search would miss
    them.
    """
    return raw.find(EXPLICIT_SECRET) >= 0 or markers.HEADER in request.headers or 0 in raw[:4]


async def resolved_body(request: web.Request, raw: bytes) -> bytes:
    """Rewrites the body so that only the `secret://` references that the request's header vouches
    for are stored as explicit ones (see `stored_secret_references`). Raises ProblemError.
    """
    marker, content_type = request.headers.get(markers.HEADER), request.headers.get("Content-Type")
    if marker == markers.VERBATIM:
        return raw
    if (
        media_type(content_type) in MSGPACK_TYPES
    ):  # its conversion to JSON never writes that spelling
        if marker is None:
            return raw
        raise ProblemError("validation", f"{markers.HEADER} needs a JSON body, not MessagePack")
    raw = as_utf8(raw)
    if marker is None:
        return as_text_references(raw)
    if not markers.MARKER.fullmatch(marker):
        raise ProblemError(
            "validation", f"the header {markers.HEADER} must have {markers.MARKER_RULE}"
        )
    try:
        if len(raw) <= INLINE_BYTES_MAX:
            return markers.resolved_request(raw, marker)
        return await asyncio.to_thread(markers.resolved_request, raw, marker)
    except markers.Misplaced as error:
        raise ProblemError("validation", str(error)) from None

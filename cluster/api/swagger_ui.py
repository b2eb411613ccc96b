"""/docs and /openapi.json: serves the OpenAPI document and Swagger UI.

Swagger UI comes from npm (see hatch_build.py) and is stored compressed. The page loads nothing from
other hosts and has no inline scripts, and its Content-Security-Policy enforces both.
"""

import asyncio
import gzip
import hashlib
from pathlib import Path

from aiohttp import web

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.static_files import load_compressed
from cluster.api.openapi import build_document
from cluster.services.access.role_permissions import OPEN
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import Query
from cluster.startup.consensus_settings import release

routes = Routes("documentation")

STATIC = Path(__file__).parent / "static"
FILES = {
    "swagger-ui-bundle.js": "text/javascript; charset=utf-8",
    "swagger-ui.css": "text/css; charset=utf-8",
    "init.js": "text/javascript; charset=utf-8",
    "page.css": "text/css; charset=utf-8",
}
# Swagger UI sets style attributes while it draws; scripts come from this origin only.
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; "
    "img-src 'self' data:; font-src 'self' data:; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
SECURITY_HEADERS = {
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
}
PAGE = b"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Quorate API</title>
<link rel="stylesheet" href="/docs/swagger-ui.css">
<link rel="stylesheet" href="/docs/page.css">
</head>
<body>
<div id="swagger-ui"></div>
<script src="/docs/swagger-ui-bundle.js"></script>
<script src="/docs/init.js"></script>
</body>
</html>
"""


class OpenApiDocument:
    """The OpenAPI document, built when it is first asked for."""

    def __init__(self) -> None:
        self._body = b""
        self._etag = ""
        self._build_lock = asyncio.Lock()

    async def get(self) -> tuple[bytes, str]:
        async with self._build_lock:
            if not self._body:  # in a thread, as it takes a quarter of a second
                self._body = await asyncio.to_thread(self._build)
                self._etag = f'"{hashlib.sha256(self._body).hexdigest()[:16]}"'
        return self._body, self._etag

    def _build(self) -> bytes:
        from cluster.api.http.route_table import TABLE

        return encode_json(build_document(TABLE, release()))


@routes.add(
    "GET",
    "/openapi.json",
    "Describe this API as OpenAPI 3.1",
    need=OPEN,
    response_media_type="application/json",
    local=True,
)
async def get_openapi(call: ApiRequest[None, Query]) -> web.Response:
    body, etag = await call.node.singletons.of(OpenApiDocument).get()
    headers = {"Content-Type": "application/json", "ETag": etag, "Cache-Control": "no-cache"}
    if call.request.headers.get("If-None-Match") == etag:
        return web.Response(status=304, headers=headers)
    return web.Response(body=body, headers=headers)


@routes.add(
    "GET",
    "/docs",
    "Show this API in a browser",
    need=OPEN,
    response_media_type="text/html",
    local=True,
)
async def get_docs(call: ApiRequest[None, Query]) -> web.Response:
    headers = {"Content-Type": "text/html; charset=utf-8", **SECURITY_HEADERS}
    return web.Response(body=PAGE, headers=headers)


@routes.add(
    "GET",
    "/docs/{file}",
    "Get a script or stylesheet of the /docs page",
    need=OPEN,
    response_media_type="text/*",
    local=True,
)
async def get_docs_file(call: ApiRequest[None, Query]) -> web.Response:
    name = call.path("file")
    if name not in FILES:
        raise ProblemError("not_found", "the /docs page has no file with this name")
    body = load_compressed(STATIC / name).body
    headers = {
        "Content-Type": FILES[name],
        "Cache-Control": "public, max-age=86400",
        "Vary": "Accept-Encoding",
        **SECURITY_HEADERS,
    }
    if "gzip" in call.request.headers.get("Accept-Encoding", ""):
        return web.Response(body=body, headers={**headers, "Content-Encoding": "gzip"})
    return web.Response(body=gzip.decompress(body), headers=headers)

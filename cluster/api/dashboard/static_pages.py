"""Serves the dashboard's static files.

User text is never treated as markup. The Content Security Policy enforces this: it allows only
these scripts, no HTML injection sinks, and connections only to this node.
"""

from pathlib import Path

from aiohttp import web

from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.static_files import SECURITY_HEADERS, file_response
from cluster.services.access.role_permissions import OPEN
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import Query

routes = Routes("dashboard")

STATIC = Path(__file__).parent / "static"
INDEX_PAGE, ANSWER_PAGE = STATIC / "index.html", STATIC / "answer.html"
ASSET_NAMES = frozenset(
    file.name for file in STATIC.iterdir() if file.suffix in (".js", ".css", ".svg")
)


@routes.add(
    "GET",
    "/",
    "Serve the dashboard to browsers; other clients get 404",
    need=OPEN,
    response_media_type="text/html",
    local=True,
    problems=("not_found",),
)
async def get_page(call: ApiRequest[None, Query]) -> web.Response:
    if "text/html" not in call.request.headers.get("Accept", ""):
        raise ProblemError(
            "not_found",
            "this path serves the dashboard, but the request does not accept HTML: open it in a "
            "browser or send `Accept: text/html`; for the API, see /docs",
        )
    return file_response(call.request, INDEX_PAGE, SECURITY_HEADERS)


@routes.add(
    "GET",
    "/answer/{link}",
    "Serve the page on which a person answers a job's question",
    need=OPEN,
    response_media_type="text/html",
    local=True,
)
async def get_answer_page(call: ApiRequest[None, Query]) -> web.Response:
    """The page loads the question itself. Opening the page changes nothing."""
    return file_response(call.request, ANSWER_PAGE, SECURITY_HEADERS)


@routes.add(
    "GET",
    "/dashboard/{file}",
    "Serve a script, style sheet or icon of the dashboard",
    need=OPEN,
    response_media_type="text/*",
    local=True,
    problems=("not_found",),
)
async def get_part(call: ApiRequest[None, Query]) -> web.Response:
    name = call.path("file")
    if name not in ASSET_NAMES:
        raise ProblemError("not_found", "the dashboard has no file with this name")
    return file_response(call.request, STATIC / name, SECURITY_HEADERS)

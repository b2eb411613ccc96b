"""The page that a browser gets when a single sign-on fails or is cancelled."""

from html import escape

from aiohttp import web

from cluster.api.http.errors import KINDS
from cluster.api.http.static_files import SECURITY_HEADERS
from cluster.services.base.errors import ProblemError

PAGE = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>You are not signed in</title>
</head>
<body>
<h1>You are not signed in</h1>
<p>{detail}</p>
<p><a href="/">Back to the dashboard</a></p>
</body>
</html>
"""


def sign_on_error_page(problem: ProblemError) -> web.Response:
    return web.Response(
        status=KINDS[problem.code].status,
        text=PAGE.format(detail=escape(problem.detail)),
        content_type="text/html",
        headers={**SECURITY_HEADERS, "Cache-Control": "no-store"},
    )

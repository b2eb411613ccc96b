"""Refuses a conditional write to a route that would ignore the condition."""

from aiohttp import web

from cluster.services.base.errors import ProblemError
lazy from cluster.api.http.endpoint_framework import Endpoint

PRECONDITIONS = ("If-Match", "If-None-Match")


def require_known_preconditions(endpoint: Endpoint, request: web.Request) -> None:
    """Raises ProblemError."""
    if endpoint.method == "GET":
        return
    for name in PRECONDITIONS:
        if name in request.headers and all(each.name != name for each in endpoint.headers):
            raise ProblemError(
                "validation",
                f"{endpoint.method} {endpoint.path} cannot check the header {name}, so nothing "
                "was changed. Send the request without that header.",
            )

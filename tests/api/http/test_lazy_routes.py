"""Compares the routes that are registered late with a router that has all routes."""

import re
from typing import Any, cast

from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from yarl import URL

from cluster.api.http.endpoint_framework import route_locations
from cluster.api.http.lazy_routes import LazyRoutes

REQUEST = make_mocked_request("GET", "/")


def new_router() -> web.UrlDispatcher:
    router = web.UrlDispatcher()
    router.register_resource(LazyRoutes(cast(Any, None)))
    return router


async def outcome(router: web.UrlDispatcher, method: str, path: str) -> object:
    match = await router.resolve(REQUEST.clone(method=method, rel_url=URL(path, encoded=True)))
    if (error := match.http_exception) is not None:
        return error.status, error.headers.get("Allow")
    assert match.route.resource is not None
    return match.route.resource.canonical, dict(match)


async def test_every_path_resolves_as_in_a_complete_router() -> None:
    async def handler(request: web.Request) -> web.Response:
        return web.Response()

    complete = web.UrlDispatcher()
    for location in route_locations():
        for method in location.methods:
            complete.add_route(method, location.path.replace("}", ":[^/]+}"), handler)
    for location in route_locations():
        router = new_router()
        path = re.sub(r"\{\w+\}", "a%2Fb", location.path)
        for method, target in (
            (location.methods[0], path),
            ("TRACE", path),
            ("GET", f"{path}/"),
        ):
            assert await outcome(router, method, target) == await outcome(complete, method, target)


def test_a_listing_has_all_routes() -> None:
    routes = new_router().routes()
    assert len(routes) == sum(len(location.methods) for location in route_locations())

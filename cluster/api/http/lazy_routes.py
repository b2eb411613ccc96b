"""Registers the API's routes with aiohttp when requests first need them.

Registering all routes takes longer than building the rest of a node, and the test kit builds a
node for each test. So the routes are divided into groups, and a path can match only the routes of
its own group.
"""

from collections.abc import Iterator
from functools import cache
from typing import Any, NoReturn

from aiohttp import web

from cluster.actors.node_parts import NodeParts
from cluster.api.http.endpoint_framework import EndpointHandler, RouteLocation, route_locations

Group = tuple[str, int]


def group_of(path: str) -> Group:
    """Returns the resource name and the number of segments. Invariant: no route has a parameter in
    place of its resource name."""
    return path.removeprefix("/v1")[1:].partition("/")[0], path.count("/")


@cache
def _locations_by_group() -> dict[Group, list[RouteLocation]]:
    groups: dict[Group, list[RouteLocation]] = {}
    for location in route_locations():
        groups.setdefault(group_of(location.path), []).append(location)
    return groups


class LazyRoutes(web.AbstractResource):
    """All routes of one node, as a single aiohttp resource."""

    def __init__(self, node: NodeParts) -> None:
        super().__init__()
        self._node = node
        self._unregistered = dict(_locations_by_group())
        self._router = web.UrlDispatcher()  # The application's own router is frozen at the start.
        self._handlers: dict[str, EndpointHandler] = {}  # by path

    def handler_of(self, path: str) -> EndpointHandler:
        """Returns the handler of the last route with this path."""
        self._register(group_of(path))
        return self._handlers[path]

    def _register(self, group: Group) -> None:
        for location in self._unregistered.pop(group, ()):
            handler = EndpointHandler(location, self._node)
            self._handlers[location.path] = handler
            pattern = location.path.replace("}", ":[^/]+}")  # aiohttp's default excludes braces.
            for method in location.methods:
                self._router.add_route(method, pattern, handler.serve)

    async def resolve(
        self, request: web.Request
    ) -> tuple[web.UrlMappingMatchInfo | None, set[str]]:
        """Returns the matching route, or else the methods that the path allows."""
        group = group_of(request.rel_url.path_safe)
        if group in self._unregistered:
            self._register(group)
        match = await self._router.resolve(request)
        error = match.http_exception
        if error is None:
            return match, set()
        return None, error.allowed_methods if isinstance(error, web.HTTPMethodNotAllowed) else set()

    def __iter__(self) -> Iterator[web.AbstractRoute]:
        for group in list(self._unregistered):
            self._register(group)
        return iter(self._router.routes())

    def __len__(self) -> int:
        return sum(len(location.methods) for location in route_locations())

    # -- the rest of aiohttp's interface -----------------------------------------------------------

    @property
    def canonical(self) -> str:
        return "/"  # aiohttp offers every path to the resource at the root.

    def raw_match(self, path: str) -> bool:
        return False

    def get_info(self) -> Any:
        return {}

    def url_for(self, **parameters: str) -> NoReturn:
        raise TypeError("the routes have no single URL")

    def add_prefix(self, prefix: str) -> NoReturn:
        raise TypeError("the API cannot be mounted below a prefix")

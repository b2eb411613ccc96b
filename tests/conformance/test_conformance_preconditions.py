"""No route that changes something ignores `If-Match` or `If-None-Match`."""

import re

import pytest
from conformance_examples import NOT_SENT, operation, prepared, routes, succeeded
from conformance_site import Site

WRITES = [
    route
    for method in ("POST", "PUT", "PATCH", "DELETE")
    for route in routes(method)
    if route not in NOT_SENT
]


def takes(route: str, header: str) -> bool:
    return any(each["name"] == header for each in operation(route).get("parameters", ()))


@pytest.mark.parametrize("route", [route for route in WRITES if takes(route, "If-None-Match")])
async def test_creating_never_overwrites(site: Site, route: str) -> None:
    is_limit = "/limits/" in route or "/tasks/" in route  # A pause alone creates nothing.
    request = await prepared(route, site.admin, {"concurrency": 1} if is_limit else None)
    assert succeeded(await request.send(site.admin))
    assert (await request.send(site.admin, If_None_Match="*")).status == 412


@pytest.mark.parametrize("route", [route for route in WRITES if takes(route, "If-Match")])
async def test_a_write_for_another_version_is_refused(site: Site, route: str) -> None:
    request = await prepared(route, site.admin)
    assert (await request.send(site.admin, If_Match='"4711"')).status == 412


@pytest.mark.parametrize("header", ["If-Match", "If-None-Match"])
async def test_a_route_refuses_a_precondition_that_it_cannot_check(site: Site, header: str) -> None:
    for route in WRITES:
        if takes(route, header):
            continue
        method, path = re.sub(r"\{\w+\}", "1", route).split()
        answer = await site.admin.request(method, path, headers={header: "*"})
        assert (answer.status, header.encode() in answer.raw) == (422, True), route

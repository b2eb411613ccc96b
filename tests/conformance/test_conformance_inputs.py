"""No input below the stated limits gives a 5xx, holds the event loop or multiplies in memory.

The check takes every route from the OpenAPI document. It starts from a valid request, and replaces
one field, path part, query parameter or header at a time with awkward values derived from its
schema. After each accepted write, the reads and lists of the resource must still answer.

    input_values.py  the awkward values
    input_world.py   valid requests, and the things that they refer to
    input_sweep.py   the budgets, and the loop that sends and judges
    input_meter.py   measures the loop and memory without a clock
    input_node.py    the node and its client
"""

import inspect
import itertools
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from input_meter import Meter
from input_node import Node, Request, cut_off_network, running_node
from input_sweep import (
    HOLDS_LOOP,
    LINES_MAX,
    MULTIPLIES,
    NO_VALID_REQUEST,
    SERVER_ERROR,
    Finding,
    Plan,
    Route,
    Sweep,
    routes_of,
)
from input_values import DEEP, QUICK, Size

from cluster.actors.time_slicing import TimeSlicer
from cluster.api.auth import auth_middleware
from cluster.machine.base.yielding_generators import Yielding, run_to_end
from cluster.machine.stored.alerts.commands import PutCheckin
from cluster.services.access import quota_enforcement
from cluster.services.access.proposing import propose
from cluster.services.alerts import checkins
from cluster.services.base import decoding
from tests.api.openapi_document import document

# The meter counts the work of the real event loop, apart from that of other threads.
pytestmark = pytest.mark.real


DOCUMENT = document()
ROUTES = routes_of(DOCUMENT)
RESOURCES = sorted({route.resource for route in ROUTES})

# Routes that are not sent anything, and why.
EXEMPT = {
    "POST /v1/cluster/backup": "It reads the journal, which this node lacks. It takes one switch.",
    "GET /v1/cluster/log/entries": "It streams the journal, which this node lacks.",
    "GET /v1/cluster/submissions": "It is a WebSocket between nodes.",
    "GET /v1/workers/stream": "It is a WebSocket, and the document does not describe its frames.",
    "GET /v1/cells/{name}/member": "Only nodes call it; see tests/cells.",
    "PUT /v1/cells/{name}/reservation": "Only nodes call it; see tests/cells.",
    "POST /v1/cluster/import": "It needs a failover; see tests/embedded/test_lost_work.py.",
    "POST /v1/cells/join": "Only cells call it, with MessagePack; see tests/cells.",
    "POST /v1/cluster/key-uses": "It refuses every API key, because only nodes may call it.",
    "POST /v1/cluster/downloads": "It refuses every API key, because only nodes may call it.",
    "POST /v1/cells/clusters": "Only cells call it, with MessagePack; see tests/cells.",
    "POST /v1/cells/shard-survey": "Only cells call it, with MessagePack; see tests/cells.",
    "POST /v1/cells/pauses-and-secrets": "Only cells call it, without a body; see tests/cells.",
    "POST /v1/cells/sync": "Only cells call it, with MessagePack; see tests/cells.",
}
# Routes that are varied although this node cannot accept any request to them, and why.
NEVER_ACCEPTED = {
    "POST /v1/access/init": "It works once, and the sweep has used it to get its keys.",
    **{
        f"POST /v1/cluster/{verb}": "It needs nodes in two regions."
        for verb in ("switchover", "failover", "lease")
    },
    **{
        f"{method} /v1/cells/{{name}}": "It needs a second cluster." for method in ("PUT", "DELETE")
    },
    **{
        f"{method} /v1/cells/{{name}}/split": "It needs further nodes; see tests/cells."
        for method in ("GET", "PUT", "DELETE")
    },
    "POST /v1/access/login": "It needs a token that an issuer has signed.",
    "GET /v1/access/return": "It needs a code that an issuer redeems.",
}


@pytest.fixture(autouse=True)
def stack_of_a_real_node() -> Iterator[None]:
    """Keeps pytest's own frames from counting towards the recursion limit. The deepest bodies need
    most of that limit, and pytest has more frames with `-n`."""
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(limit + len(inspect.stack(0)))
    yield
    sys.setrecursionlimit(limit)


@pytest.fixture
def meter(monkeypatch: pytest.MonkeyPatch) -> Meter:
    """Returns the meter, and removes the network, throttling and real time from the sweep."""
    meter, begin = Meter(LINES_MAX), TimeSlicer.__init__
    cut_off_network(monkeypatch)

    def begin_metered(slicer: TimeSlicer, clock: object, *others, **options) -> None:
        begin(slicer, meter, *others, **options)

    monkeypatch.setattr(TimeSlicer, "__init__", begin_metered)
    monkeypatch.setattr(auth_middleware, "FREE_GUESSES", 10**9)
    monkeypatch.setattr(quota_enforcement, "SUBMISSIONS_MAX", 10**9)
    return meter


@pytest.fixture
def item_count_measured_once(meter: Meter, monkeypatch: pytest.MonkeyPatch) -> None:
    """Measures only the first scan that counts the items of a large body. The scan is the same for
    every field, and tracing it each time would take nine tenths of the deep sweep."""
    scan, scans = decoding.field_over_limit, itertools.count()

    def scan_items(raw: bytes, max_items: Mapping[str, int]) -> Yielding[str | None]:
        if next(scans) == 0:
            return (yield from scan(raw, max_items))
        with meter.paused():
            return run_to_end(scan(raw, max_items))

    monkeypatch.setattr(decoding, "field_over_limit", scan_items)


@cache
def plan_of(size: Size) -> Plan:
    """Routes that have a valid request come first, so that they own the fields that they share."""
    routes = [route for route in ROUTES if route.name not in EXEMPT]
    return Plan(DOCUMENT, sorted(routes, key=lambda route: route.name in NEVER_ACCEPTED), size)


async def keys_of(node: Node) -> list[dict[str, str]]:
    """Creates keys for an encrypted tenant's admin, the cluster's admin and the tenant's viewer."""

    async def key(path: str, body: bytes, maker: dict[str, str]) -> dict[str, str]:
        made = await node.send(Request("POST", path, body, maker))
        return {"Authorization": f"Bearer {made.json['key']}"}

    cluster = await key("/v1/access/init", b"{}", {})
    red = await key("/v1/keys", b'{"name": "k", "role": "admin", "tenant": "red"}', cluster)
    viewer = await key("/v1/keys", b'{"name": "k", "role": "viewer", "tenant": "red"}', cluster)
    assert (
        await node.send(Request("PUT", "/v1/tenants/red/encryption", b"{}", cluster))
    ).status == 200
    return [red, cluster, viewer]


async def findings_of(
    routes: list[Route], folder: Path, meter: Meter, size: Size = QUICK, *, as_tenant: bool = True
) -> list[Finding]:
    """Each route that takes a body gets a node of its own, so that its findings do not depend on
    what other routes have stored."""
    groups = [[route] for route in routes if route.body] + [[r for r in routes if not r.body]]
    findings: list[Finding] = []
    for number, group in enumerate(filter(None, groups)):
        async with running_node(folder / str(number)) as node:
            keys = await keys_of(node)
            sweep = Sweep(node, plan_of(size), keys if as_tenant else keys[1:], meter)
            for route in group:
                await sweep.run(route, needs_valid=route.name not in NEVER_ACCEPTED)
            findings += sweep.findings
    return findings


def checked_routes(resource: str) -> list[Route]:
    return [route for route in ROUTES if route.resource == resource and route.name not in EXEMPT]


@pytest.mark.timeout(600)  # Tracing the routes of jobs can take minutes on a busy machine.
@pytest.mark.parametrize("resource", RESOURCES)
async def test_no_input_breaks_a_route(resource: str, tmp_path: Path, meter: Meter) -> None:
    findings = await findings_of(checked_routes(resource), tmp_path, meter)
    assert not findings, "\n".join(map(str, findings))


@pytest.mark.nightly
@pytest.mark.timeout(3_600)
@pytest.mark.usefixtures("item_count_measured_once")
@pytest.mark.parametrize("as_tenant", [True, False], ids=["encrypted tenant", "no tenant"])
@pytest.mark.parametrize("resource", RESOURCES)
async def test_no_input_breaks_a_route_in_depth(
    resource: str, as_tenant: bool, tmp_path: Path, meter: Meter
) -> None:
    """Every field under every route, with more and larger values."""
    routes = checked_routes(resource)
    findings = await findings_of(routes, tmp_path, meter, DEEP, as_tenant=as_tenant)
    assert not findings, "\n".join(map(str, findings))


async def test_the_schema_says_which_names_a_path_refuses(tmp_path: Path, meter: Meter) -> None:
    """The caller has no tenant, because a tenant's name counts towards the length of some names."""
    findings: list[Finding] = []
    for number, route in enumerate(ROUTES):
        if route.parameters("path") and route.name not in EXEMPT | NEVER_ACCEPTED:
            async with running_node(tmp_path / str(number)) as node:
                sweep = Sweep(node, plan_of(QUICK), (await keys_of(node))[1:], meter)
                await sweep.try_names(route)
                findings += sweep.findings
    assert not findings, "\n".join(map(str, findings))


def test_every_exemption_names_a_route_and_a_reason() -> None:
    names = {route.name for route in ROUTES}
    for name, reason in (EXEMPT | NEVER_ACCEPTED).items():
        assert name in names
        assert len(reason.split()) >= 5, name


# -- the check finds planted faults ----------------------------------------------------------------


def fails_on_nul(note: str) -> None:
    if "\0" in note:
        raise ValueError("planted")


def compares_all_pairs(note: str) -> None:
    for one in note:
        for other in note:
            if one != other:
                continue


def copies_for_each_character(note: str) -> None:
    assert len(note * len(note) * 4) >= 0


CHECKIN = "PUT /v1/checkins/{name}"


@pytest.mark.parametrize(
    ("fault", "kind"),
    [
        (fails_on_nul, SERVER_ERROR),
        (compares_all_pairs, HOLDS_LOOP),
        (copies_for_each_character, MULTIPLIES),
    ],
)
async def test_a_fault_in_a_route_is_found(
    fault: Callable[[str], None],
    kind: str,
    tmp_path: Path,
    meter: Meter,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def propose_with_fault(services: Any, command: Any) -> Any:
        if isinstance(command, PutCheckin):
            fault(command.row.note[:750] if kind == HOLDS_LOOP else command.row.note)
        return await propose(services, command)

    monkeypatch.setattr(checkins, "propose", propose_with_fault)
    findings = await findings_of([each for each in ROUTES if each.name == CHECKIN], tmp_path, meter)
    assert {(each.kind, each.route, each.site) for each in findings} == {(kind, CHECKIN, "/note")}


async def test_a_write_that_breaks_later_reads_is_found(
    tmp_path: Path, meter: Meter, monkeypatch: pytest.MonkeyPatch
) -> None:
    list_checkins = checkins.list_checkins

    async def list_with_fault(node: Any, query: Any) -> Any:
        page = await list_checkins(node, query)
        for view in page.items:
            fails_on_nul(view.note)
        return page

    monkeypatch.setattr(checkins, "list_checkins", list_with_fault)
    findings = await findings_of([each for each in ROUTES if each.name == CHECKIN], tmp_path, meter)
    assert {(each.kind, each.site) for each in findings} == {(SERVER_ERROR, "/note")}
    assert any("afterwards GET /v1/checkins?" in each.detail for each in findings)


async def test_a_route_without_a_valid_request_is_reported(tmp_path: Path, meter: Meter) -> None:
    new = Route("POST", "/v1/snippets", {"parameters": [], "responses": {}})
    assert [each.kind for each in await findings_of([new], tmp_path, meter)] == [NO_VALID_REQUEST]

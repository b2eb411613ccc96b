"""Tests how a client chooses among its configured addresses and the members that it discovers."""

import asyncio
import ssl

import aiohttp
import pytest
from canned_node import INVALID, NO_QUORUM, CannedNode, Reply, canned_node

from quorate import Client
from quorate.clients.connection import member_discovery
from quorate.clients.connection.addresses import GENERATION_SECONDS, MEMBERS_MAX, NodeAddresses
from quorate.errors import Unavailable
from quorate.worker.websocket_link import ClusterUnreachable, LeaderFinder

A, B, C, D = (f"http://10.0.0.{n}:8000" for n in range(1, 5))


def learned(configured: list[str], named: dict[str, str | None], teller: str = A) -> NodeAddresses:
    """Returns the addresses after every named member has answered."""
    addresses = NodeAddresses(configured)
    addresses.learn(named.items(), teller)
    for member_id, url in addresses.unproven(0.0):
        addresses.prove(member_id, url)
    return addresses


def test_a_member_is_used_once_it_has_answered_and_forgotten_when_it_leaves() -> None:
    addresses = NodeAddresses([A, B])
    addresses.learn({"a": A, "b": B, "c": C}.items(), A)
    assert (addresses.nodes, addresses.unproven(0.0)) == ([A, B], [("c", C)])
    addresses.prove("c", "http://somewhere.else:1")
    assert addresses.nodes == [A, B]
    addresses.prove("c", C)
    assert (addresses.nodes, addresses.unproven(0.0)) == ([A, B, C], [])
    addresses.learn({"a": A, "b": B, "d": D}.items(), A)
    assert (addresses.nodes, addresses.unproven(0.0)) == ([A, B], [("d", D)])
    addresses.prove("c", C)  # its answer came late
    assert addresses.nodes == [A, B]


def test_configured_addresses_remain_as_a_fallback() -> None:
    addresses = learned([A, B], {"c": C, "d": D})
    assert addresses.nodes == [A, B, C, D]
    addresses = learned([A, B], {"a": A, "c": C})
    assert addresses.in_turn(0.0) == [A, C, B]
    for node in (A, C):
        addresses.record_failure(node, 5.0, is_silent=False)  # alive, but without a majority
    assert addresses.in_turn(6.0)[0] == B


def test_an_answer_that_names_nobody_changes_nothing() -> None:
    addresses = learned([A, C], {"a": A, "b": B})
    addresses.learn([], A)
    addresses.learn([("a", None), ("b", None)], A)  # that node has just started
    assert addresses.nodes == [A, C, B]


@pytest.mark.parametrize(
    ("told", "teller"),
    [
        ("http://127.0.0.1:8000", A),  # the client's loopback is not the node's
        ("http://localhost:8000", A),
        ("http://0.0.0.0:8000", A),
        ("http://[::1]:8000", A),
        ("http://169.254.169.254:80", A),
        ("http://10.0.0.2:8000", "https://jobs.example.com"),  # bypasses the proxy and TLS
        ("ftp://10.0.0.2:8000", A),
        ("http://user:word@10.0.0.2:8000", A),
        ("http://10.0.0.2:8000/v1/jobs?x=", A),
        ("http://10.0.0.2", A),
        ("http://10.0.0.2:99999", A),
        ("http://[10.0.0.2:8000", A),
        ("10.0.0.2:8000", A),
    ],
)
def test_an_address_that_cannot_be_a_members_is_passed_over(told: str, teller: str) -> None:
    addresses = NodeAddresses([teller])
    addresses.learn([("x", told)], teller)
    assert addresses.unproven(0.0) == []


def test_a_cluster_on_this_machine_may_name_loopback_addresses() -> None:
    addresses = learned(
        ["http://localhost:8001"], {"x": "http://127.0.0.1:8002/"}, "http://[::1]:1"
    )
    assert addresses.nodes == ["http://localhost:8001", "http://127.0.0.1:8002"]


def test_what_an_answer_can_make_a_client_remember_is_bounded() -> None:
    addresses = NodeAddresses([A])
    for start in range(0, 10_000, 1_000):
        told = [(str(n), f"http://10.1.{n >> 8}.{n & 255}:1") for n in range(start, start + 1_000)]
        addresses.learn(told, A)
        for member_id, url in addresses.unproven(0.0):
            addresses.record_failure(url, 0.0, is_silent=True)
            addresses.prove(member_id, url)
    assert len(addresses.nodes) == 1 + MEMBERS_MAX
    assert len(addresses.avoided) == len(addresses._failed_at) == MEMBERS_MAX


def test_a_load_balancer_is_used_as_long_as_it_answers() -> None:
    balancer = "http://jobs.internal:80"
    addresses = learned([balancer], {"a": A, "b": B}, balancer)
    assert addresses.in_turn(0.0) == [balancer, A, B]
    assert not addresses.may_follow(A, 0.0)
    addresses.record_failure(balancer, 1.0, is_silent=True)
    assert addresses.in_turn(1.0) == [A, B, balancer]
    assert addresses.in_turn(100.0) == [balancer, A, B]


def test_a_client_with_one_configured_node_uses_it_while_it_answers() -> None:
    addresses = learned([A], {"a": A, "b": B})
    assert (addresses.may_follow(B, 0.0), addresses.any(0.0)) == (False, A)
    addresses.record_failure(A, 1.0, is_silent=True)
    assert addresses.in_turn(1.0) == [B, A]


def test_a_client_with_several_configured_members_follows_the_leader_to_new_ones() -> None:
    addresses = learned([A, B], {"b": B, "c": C})
    assert addresses.may_follow(C, 0.0)
    assert not addresses.may_follow(D, 0.0)
    assert not addresses.may_follow(A, 0.0)  # no longer a member
    addresses.record_failure(C, 1.0, is_silent=True)
    assert (addresses.may_follow(C, 10.0), addresses.may_follow(C, 11.0)) == (False, True)


def test_failing_nodes_are_tried_in_turn() -> None:
    addresses = NodeAddresses([A, B, C])
    asked = []
    for second in range(6):
        node = addresses.in_turn(float(second))[0]
        asked.append(node)
        addresses.record_failure(node, float(second), is_silent=False)
    assert asked == [A, B, C, A, B, C]


async def test_an_http_url_for_an_https_server_gets_a_clear_error(
    own_certificate: ssl.SSLContext,
) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=own_certificate) as server:
        place = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with Client(f"http://{place}", retry_seconds=0, follow_members=False) as client:
            with pytest.raises(Unavailable) as refused:
                await client.submit("task")
    assert refused.value.message == f"http://{place} speaks https: write https://{place}"


@pytest.mark.parametrize(
    ("scheme", "hint"), [("http", "write https://"), ("https", "set QUORATE_TLS_CA")]
)
async def test_a_worker_is_told_what_an_https_server_needs(
    own_certificate: ssl.SSLContext, scheme: str, hint: str
) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=own_certificate) as server:
        finder = LeaderFinder([f"{scheme}://127.0.0.1:{server.sockets[0].getsockname()[1]}"])
        async with aiohttp.ClientSession() as finder.session:
            with pytest.raises(ClusterUnreachable, match=hint):
                await finder.leader()
            server.close()
            with pytest.raises(ClusterUnreachable, match=r"Quorate node$"):
                await finder.leader()


def after_a_failover() -> NodeAddresses:
    """A was the primary and B its standby. B has reported generation 1."""
    addresses = NodeAddresses([A, B])
    assert addresses.learn_of_generation(0, [("a", A), ("b", B)], A, 0.0)
    assert addresses.learn_of_generation(1, [("b", B)], B, 1.0)
    return addresses


def test_a_replaced_primary_is_not_used_until_it_is_a_member_again() -> None:
    addresses = after_a_failover()
    assert not addresses.learn_of_generation(0, [("a", A), ("b", B)], A, 2.0)
    assert addresses.in_turn(2.0) == [B] and not addresses.may_follow(A, 2.0)
    assert addresses.learn_of_generation(1, [("a", A), ("b", B)], B, 3.0)
    assert sorted(addresses.nodes) == [A, B] and not addresses.superseded


def test_a_cluster_that_was_restored_after_a_failover_is_accepted_in_the_end() -> None:
    addresses = after_a_failover()
    addresses.record_failure(B, 10.0, is_silent=True)
    assert addresses.nodes == [B]
    addresses.record_failure(B, 11.0 + GENERATION_SECONDS, is_silent=True)
    assert addresses.learn_of_generation(0, [("a", A)], A, 12.0 + GENERATION_SECONDS)
    assert A in addresses.nodes


def test_a_client_leaves_a_primary_that_still_answers_but_was_replaced() -> None:
    transport = Client([A, B]).transport
    transport._addresses.learn_of_generation(0, [("a", A), ("b", B)], A, 0.0)
    assert transport.node == A
    transport._addresses.learn_of_generation(1, [("b", B)], B, 1.0)
    assert transport.node == B


MEMBERS = "GET cluster/members"


def member_list(epoch: int, **urls: str) -> Reply:
    members = [{"id": name, "http": url} for name, url in urls.items()]
    return Reply({"epoch": epoch, "members": members}, headers={"X-Quorate-Leader": "a"}, seconds=2)


async def test_discovery_polls_longer_while_nothing_changes(
    canned: CannedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member_discovery, "FIRST_SECONDS", 0)
    same, changed = (member_list(epoch, a=canned.url) for epoch in (1, 2))
    canned.on(MEMBERS, *[same] * 6, changed, NO_QUORUM, changed, INVALID, changed)
    async with Client(canned.url) as client:
        client.transport.session()
        await canned.until(lambda: len(canned.requests) >= 12)
    waits = [float(each.query.get("wait", 0)) for each in canned.requests[:12]]
    # A failure makes the next poll short.
    assert waits == [0, 2, 4, 8, 16, 32, 50, 2, 0, 2, 0, 2]
    assert [canned.requests[index].query["epoch"] for index in (1, 7)] == ["1", "2"]


@pytest.mark.parametrize(
    ("node_id", "has_leader", "is_used"),
    [("b", True, True), ("c", True, False), ("b", False, False)],
)
async def test_a_listed_member_is_used_only_if_it_confirms_its_id(
    canned: CannedNode,
    monkeypatch: pytest.MonkeyPatch,
    node_id: str,
    has_leader: bool,
    is_used: bool,
) -> None:
    monkeypatch.setattr(member_discovery, "FIRST_SECONDS", 0)
    async with canned_node() as member, Client(canned.url) as client:
        listed = member_list(1, a=canned.url, b=member.url)
        canned.on(MEMBERS, listed if has_leader else listed._replace(headers=None))
        member.on("GET cluster", {"node_id": node_id})
        client.transport.session()
        await asyncio.sleep(3)
        assert (member.url in client.transport.nodes) == is_used

"""A request that began before its node had applied `access init` is authorized again."""

import asyncio

import msgspec
import pytest
from api_fakes import NOW_MS, Api, until

from cluster.api.auth import auth_middleware
from cluster.api.auth.api_keys_from_unapplied_log import changes_in, with_changes
from cluster.api.http.forwarding import ForwardingMiddleware
from cluster.api.nodes import raft_log_stream
from cluster.consensus import read_only_views
from cluster.machine import views
from cluster.machine.commands import encode_entry
from cluster.machine.reducers.cells import directory
from cluster.machine.stored.access.commands import AddKey, OpenAccess
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.audit.commands import Signed
from cluster.machine.stored.cells import tables as cells_tables
from cluster.machine.stored.cells.commands import CopyDirectory, JoinCells
from cluster.machine.stored.cells.rows import Cell
from cluster.services.access.principals import Keyring, new_secret

SECRET = new_secret("0")
ADMIN = Key("0", SECRET.digest, "admin", sees_payloads=True)
NODE_SECRET = b"n" * 32


def apply_init(api: Api) -> None:
    state = api.node.raft.state
    api.node.log.apply(encode_entry(state.epoch, state.now_ms, [OpenAccess(ADMIN, NODE_SECRET)], 0))


@pytest.mark.parametrize(
    ("method", "path"),
    [("GET", "/v1/jobs?consistency=linearizable"), ("POST", "/v1/cluster/backup")],
)
@pytest.mark.parametrize(
    ("key", "code"), [("", "unauthorized"), (SECRET.text, "not_ready")], ids=["none", "admin"]
)
async def test_a_linearizable_request_that_catches_up_with_the_keys(
    api: Api, monkeypatch: pytest.MonkeyPatch, method: str, path: str, key: str, code: str
) -> None:
    async def catch_up(timeout_ms: int) -> int:
        apply_init(api)
        return api.node.log.applied_index

    api.node.follow("other")
    monkeypatch.setattr(api.node.log, "read_index", catch_up)
    assert (await api(method, path, X_Quorate_Key=key)).code == code


async def test_a_write_whose_node_becomes_the_leader_while_it_waits(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def elected(self: ForwardingMiddleware) -> None:
        apply_init(api)
        api.node.lead()

    api.node.follow(None)
    monkeypatch.setattr(ForwardingMiddleware, "_wait_for_leader_change", elected)
    assert (await api("POST", "/v1/jobs", {"name": "t"})).code == "unauthorized"
    assert not api.node.raft.state.totals.submitted


async def test_a_stream_on_a_follower_ends_when_the_keys_arrive(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth_middleware, "CHECK_INTERVAL_S", 0.01)
    api.node.follow(None)
    async with api.client.get("/v1/stats/stream") as stream:
        assert await stream.content.readany()
        apply_init(api)
        await until(lambda: stream.content.exception() is not None)


async def test_a_reader_of_the_log_without_a_key_does_not_get_the_secret_of_the_nodes(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(raft_log_stream, "SILENT_S", 0.01)
    path = f"/v1/cluster/log/entries?after={api.node.raft.applied_index}"
    async with asyncio.timeout(60), api.client.get(path) as stream:
        assert await stream.content.readany()
        apply_init(api)
        async for chunk in stream.content.iter_any():
            assert NODE_SECRET not in chunk


def keyring_after(api: Api, *entries: bytes) -> Keyring:
    changes, _ = changes_in([*enumerate(entries)], epoch=2)
    source = type("Source", (), {"state": with_changes(api.node.raft.state, changes)})
    return Keyring.of(api.node.parts).with_state(source())


async def test_unapplied_entries_count_only_if_the_state_machine_would_accept_them(
    api: Api,
) -> None:
    opened = OpenAccess(ADMIN, NODE_SECRET)
    assert not keyring_after(api, b"\xc1", encode_entry(1, NOW_MS, [opened], 0)).is_on
    assert not keyring_after(api, encode_entry(2, NOW_MS, [7, [65], AddKey(ADMIN)], 0)).is_on
    init = encode_entry(2, NOW_MS, [opened], 0)
    assert not keyring_after(api, init).guest().rights
    signed = encode_entry(2, NOW_MS, [Signed("admin", msgspec.msgpack.encode(opened))], 0)
    assert keyring_after(api, signed).is_on
    assert not Keyring.of(api.node.parts).is_on


async def test_a_cell_has_the_unapplied_keys_that_it_copied_from_home(api: Api) -> None:
    joined = JoinCells(cell=Cell("c2", 1), home=Cell(cells_tables.HOME, 0), node_secret=NODE_SECRET)
    commands = [joined, CopyDirectory(keys=(ADMIN,))]
    keyring = keyring_after(api, encode_entry(2, NOW_MS, commands, 0))
    who = keyring.principal_for(f"{SECRET.text}@c2")
    assert who is not None and who.role == "admin" and not who.is_foreign
    assert not keyring.guest().rights
    assert directory.identity(api.node.raft.state) is None


async def test_a_read_that_began_on_an_empty_node_is_withheld_if_the_keys_arrive_meanwhile(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def render_late() -> bytes:
        apply_init(api)
        return b"data"

    api.node.follow(None)
    monkeypatch.setattr(
        read_only_views, "is_empty", lambda _: not views.access_activation(api.node.raft.state)
    )
    monkeypatch.setattr(api.node.parts.metrics, "rendered", render_late)
    assert (await api("GET", "/metrics")).code == "not_ready"

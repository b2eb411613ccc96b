"""Tests a node's Raft port against floods, unauthenticated clients and unprotected exposure."""

import asyncio
import errno
import os
import resource
import socket
import struct
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from consensus_helpers import free_addresses, running, until
from mesh_helpers import (
    KEY,
    address,
    dials_nobody,
    hello_of,
    linked,
    make_mesh,
    prove,
    read_until_closed,
    started,
)

from cluster.consensus import ConsensusStartError
from cluster.consensus.counters import RaftCounters
from cluster.consensus.network.listener import RaftListener, is_loopback
from cluster.consensus.network.mesh import PENDING_MAX, PendingConnections, source_of
from cluster.consensus.network.message_format import FRAME, encode_frame
from cluster.consensus.network.peer_connection import MAGIC, PROOF_BYTES, Handshake
from quorate.testing import free_port

# Pending connections ---------------------------------------------------------------------------


def test_a_flood_evicts_only_its_own_connections() -> None:
    pending: PendingConnections[str] = PendingConnections(4)
    for n in range(3):
        assert pending.add(f"flood-{n}", "10.0.0.9") is None
    assert pending.add("member", "10.0.0.1") is None
    assert pending.add("flood-3", "10.0.0.9") == "flood-0"
    assert pending.add("late member", "10.0.0.2") == "flood-1"
    assert pending.all() == ["flood-2", "member", "flood-3", "late member"]
    pending.remove("member")
    pending.remove("member")
    pending.remove("nobody")
    assert len(pending) == 3
    assert pending.add("again", "10.0.0.9") is None


def test_one_network_is_one_source() -> None:
    assert source_of("10.0.0.1") == "10.0.0.1"
    assert source_of("::ffff:10.0.0.1") == "10.0.0.1"
    assert source_of("2001:db8::1") == source_of("2001:db8::ffff:1") == "2001:db8::/64"
    assert source_of("2001:db8:0:1::1") != source_of("2001:db8::1")
    assert source_of("fe80::1%eth0") == "fe80::/64"


@pytest.mark.real
async def test_a_member_gets_in_through_a_flood_from_elsewhere() -> None:
    """127.0.0.2 floods; the member comes from 127.0.0.1 and is the only one that dials."""
    a, b = free_addresses(2)
    victim, member = make_mesh(a, b), make_mesh(b, a)
    victim._dial = dials_nobody  # type: ignore[method-assign]
    victim.handshake_timeout_s = 60.0
    async with started(victim):
        flood: list[socket.socket] = []
        for _ in range(PENDING_MAX + 10):
            stranger = socket.socket()
            stranger.bind(("127.0.0.2", 0))
            stranger.setblocking(False)
            await asyncio.get_running_loop().sock_connect(stranger, address(victim))
            flood.append(stranger)
        await until(lambda: victim.counters.dropped["too_many_strangers"] >= 10)
        async with started(member):
            await linked(victim, member)
        for stranger in flood:
            stranger.close()


@pytest.mark.real
async def test_d3_hundreds_of_idle_strangers_are_shed_and_own_dials_still_work() -> None:
    """The flood comes from the members' own address, so only an outgoing connection can succeed."""
    a, b = free_addresses(2)
    one, other = make_mesh(a, b), make_mesh(b, a)
    other._dial = dials_nobody  # type: ignore[method-assign]
    one.handshake_timeout_s = 60.0
    async with started(one):
        streams = []
        for _ in range(500):
            stranger = socket.socket()
            stranger.setblocking(False)
            await asyncio.get_running_loop().sock_connect(stranger, address(one))
            streams.append(stranger)
        await until(lambda: one.counters.dropped["too_many_strangers"] >= 500 - PENDING_MAX)
        assert len(one._pending) <= PENDING_MAX
        async with started(other):
            await linked(one, other)
        for stranger in streams:
            stranger.close()


@pytest.mark.real
@pytest.mark.usefixtures("no_pauses")
async def test_whoever_does_not_finish_the_handshake_is_dropped() -> None:
    (a,) = free_addresses(1)
    mesh = make_mesh(a)
    mesh.handshake_timeout_s = 0.05
    async with started(mesh):
        silent = await asyncio.open_connection(*address(mesh))
        half = await asyncio.open_connection(*address(mesh))
        half[1].write(MAGIC + b"n" * 10)
        proved = await prove(mesh)
        for reader, _ in (silent, half, proved):
            assert await read_until_closed(reader) == b""
        assert mesh.counters.dropped["handshake_timeout"] == 3
        assert len(mesh._pending) == 0


@pytest.mark.real
async def test_a_flood_without_tls_handshakes_is_bounded_too(tmp_path: Path) -> None:
    from mesh_helpers import Authority

    (a,) = free_addresses(1)
    mesh = make_mesh(a, tls=Authority(tmp_path).files(a))
    mesh.handshake_timeout_s = 0.5
    async with started(mesh):
        streams = []
        for _ in range(80):
            streams.append(await asyncio.open_connection(*address(mesh)))
            assert len(mesh._pending) <= PENDING_MAX
        for reader, _ in streams:
            assert await read_until_closed(reader) == b""
        counted = mesh.counters.dropped
        assert counted["handshake_timeout"] + counted["too_many_strangers"] == 80
        assert len(mesh._pending) == 0
        await until(lambda: not mesh._accept_tasks)


@pytest.mark.real
async def test_before_its_hello_nobody_may_send_a_large_frame() -> None:
    (a,) = free_addresses(1)
    mesh = make_mesh(a)
    async with started(mesh):
        reader, writer = await prove(mesh)
        writer.write(FRAME.pack(10, 1 << 20, 0, 0))
        assert await read_until_closed(reader) == b""
        assert mesh.counters.dropped["oversize"] == 1


@pytest.mark.real
async def test_a_large_frame_right_behind_the_hello_is_read() -> None:
    from cluster.consensus.network.message_format import Append, Blob

    a, b = free_addresses(2)
    mesh = make_mesh(a, b)
    mesh._dial = dials_nobody  # type: ignore[method-assign]
    blob = Blob.of((b"x" * (1 << 20),))
    async with started(mesh):
        _, writer = await prove(mesh)
        hello = encode_frame(hello_of(mesh, node_id=b, boot_id=b"12345678"))
        append = encode_frame(Append(1, 1, 1, 1, 1, 1), blob)
        writer.write(b"".join((hello, append, *blob.parts)))
        await until(lambda: len(mesh.inbox) == 2)
        assert len(mesh.inbox[1].blob) == 1 << 20  # type: ignore[union-attr]


# Out of descriptors -------------------------------------------------------------------------


@pytest.mark.real
async def test_c12_running_out_of_descriptors_stops_nobody_for_ever(tmp_path: Path) -> None:
    async with running(tmp_path, 2) as cluster:
        await cluster.commit(b"one")
        leader = await cluster.leader()
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        waiting = []
        try:
            stranger = socket.socket()
            free = os.dup(stranger.fileno())
            os.close(free)
            resource.setrlimit(resource.RLIMIT_NOFILE, (free, hard))
            stranger.setblocking(False)
            host, port = leader.id.split(":")
            await asyncio.get_running_loop().sock_connect(stranger, (host, int(port)))
            waiting.append(stranger)
            await until(lambda: errors(leader).get("accept_emfile", 0) > 1)
            await cluster.commit(b"two")  # existing links keep working
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"nonsense and more")
        assert await read_until_closed(reader) == b""  # the node accepts connections again
        for sock in waiting:
            sock.close()


def errors(node: Any) -> dict[str, int]:
    found: dict[str, int] = node.consensus.status()["errors"]
    return found


@pytest.mark.real
async def test_a_connection_gone_before_it_was_accepted_is_no_reason_to_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    listener = RaftListener("127.0.0.1:0", RaftCounters(), protected=False)
    listener.bind()
    try:
        listener.start(lambda accepted, address: accepted.close())
        gone = OSError(errno.ECONNABORTED, "gone")
        monkeypatch.setattr("socket.socket.accept", Mock(side_effect=gone))
        listener._acceptor._accept_batch()
        assert listener._counters.errors == {"accept_econnaborted": 1}
        assert listener._acceptor._resume_timer is None
    finally:
        listener.release()


# Exposure -----------------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["0.0.0.0", "0", "[::]", "", "[::ffff:0.0.0.0]"])
def test_nothing_but_loopback_is_listened_on_unprotected(host: str) -> None:
    with pytest.raises(ConsensusStartError, match="raft_tls_ca"):
        make_mesh(f"{host}:0").bind()


def test_a_name_is_judged_by_what_it_resolves_to(monkeypatch: pytest.MonkeyPatch) -> None:
    def elsewhere(*args: Any, **kwargs: Any) -> list[Any]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("10.9.8.7", 0))]

    monkeypatch.setattr("socket.getaddrinfo", elsewhere)
    with pytest.raises(ConsensusStartError, match=r"localhost:7 is 10\.9\.8\.7"):
        make_mesh("localhost:7").bind()
    assert is_loopback("::ffff:127.0.0.1")
    assert is_loopback("::1")
    assert not is_loopback("::ffff:10.0.0.1")
    assert not is_loopback("fe80::1%lo")


@pytest.mark.real
def test_with_a_secret_any_address_may_be_listened_on() -> None:
    mesh = make_mesh("0.0.0.0:0", cluster_secret="open sesame")
    mesh.bind()
    mesh.release()


def test_struct_sizes_bound_what_a_stranger_can_make_us_hold() -> None:
    """Before the proof: one greeting and one proof; nothing is parsed, nothing is allocated."""
    handshake = Handshake(KEY, is_dialer=False)
    handshake.feed(MAGIC + b"n" * 32)
    for _ in range(PROOF_BYTES - 1):
        handshake.feed(b"p")
    assert len(handshake._buffer) == PROOF_BYTES - 1
    assert struct.calcsize("<IIII") == FRAME.size


@pytest.mark.real
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can shut down a listening socket")
def test_the_port_is_released_although_a_forked_child_has_the_socket() -> None:
    listener = RaftListener(f"127.0.0.1:{free_port()}", RaftCounters(), protected=False)
    listener.bind()
    with listener._socket.dup():
        listener.release()
        listener.bind()
        assert listener._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
        listener.release()

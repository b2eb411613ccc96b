"""Tests how the mesh identifies a peer: duplicate ids, changed folders and restarts."""

import asyncio
import os
from typing import Any

import pytest
from consensus_helpers import free_addresses, until
from mesh_helpers import (
    CLUSTER,
    Stream,
    address,
    dials_nobody,
    dropped,
    hello_of,
    linked,
    make_mesh,
    prove,
    read_until_closed,
    started,
)

from cluster.consensus.network.mesh import Mesh, RefusedByPeer
from cluster.consensus.network.message_format import PROTOCOL_VERSION, VoteReply, encode_frame
from cluster.consensus.network.peer_connection import FULL_READ_BYTES, GREETING_BYTES, MAGIC

pytestmark = pytest.mark.real


async def claim(mesh: Mesh, node_id: str, boot_id: bytes) -> Stream:
    """Connects with the right secret and sends a hello with this node id and boot id."""
    reader, writer = await prove(mesh)
    writer.write(encode_frame(hello_of(mesh, node_id=node_id, boot_id=boot_id)))
    return reader, writer


# Identity -----------------------------------------------------------------------------------


async def test_an_address_that_leads_back_is_named() -> None:
    """The member list holds an alias of this very node."""
    (a,) = free_addresses(1)
    alias = a.replace("127.0.0.1", "localhost")
    mesh = make_mesh(a, alias)
    async with started(mesh):
        await dropped(mesh, "this_node_itself")
        assert not mesh.epoch(alias)
        assert not mesh.epoch(a)


async def test_a_second_process_does_not_replace_a_living_first() -> None:
    a, b = free_addresses(2)
    mesh = make_mesh(a, b)
    mesh._dial = dials_nobody  # type: ignore[method-assign]
    async with started(mesh):
        _, first = await claim(mesh, b, b"1st boot")
        await until(lambda: mesh.epoch(b))
        reader, _second = await claim(mesh, b, b"2nd boot")
        assert await read_until_closed(reader) == b""
        assert mesh.counters.dropped["same_id_twice"] == 1
        assert mesh.epoch(b) == 1
        first.close()  # as the kernel does for a process that dies
        await until(lambda: not mesh.epoch(b))
        third = await claim(mesh, b, b"3rd boot")
        await until(lambda: mesh.epoch(b))
        third[1].close()


async def test_a_restart_that_closed_nothing_is_let_in_when_the_old_link_is_silent() -> None:
    """As after a power failure: no FIN was ever sent."""
    a, b = free_addresses(2)
    mesh = make_mesh(a, b)
    mesh._dial = dials_nobody  # type: ignore[method-assign]
    async with started(mesh):
        streams = [await claim(mesh, b, b"1st boot")]
        await until(lambda: mesh.epoch(b) == 1)
        mesh._links[b].last_read -= 5
        streams.append(await claim(mesh, b, b"2nd boot"))
        await until(lambda: mesh.epoch(b) == 2)
        assert mesh.counters.dropped["replaced_link"] == 1


async def test_somebody_elses_claim_to_this_nodes_id_is_refused() -> None:
    a, b = free_addresses(2)
    mesh = make_mesh(a, b)
    async with started(mesh):
        reader, _writer = await claim(mesh, a, b"impostor")
        assert await read_until_closed(reader) == b""
        assert mesh.counters.dropped["same_id_twice"] == 1


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"protocol": PROTOCOL_VERSION + 1}, "other_protocol"),
        ({"cluster_id": CLUSTER[::-1] + b"x"}, "other_cluster"),
        ({"folder_id": "removed folder"}, "removed"),
    ],
)
async def test_a_hello_that_does_not_fit_is_refused(changes: dict[str, Any], reason: str) -> None:
    a, b = free_addresses(2)
    mesh = make_mesh(a, b)
    mesh.reason_to_refuse = lambda _, folder, life: "removed" if folder == "removed folder" else ""
    mesh._dial = dials_nobody  # type: ignore[method-assign]
    async with started(mesh):
        reader, writer = await prove(mesh)
        claims = {"node_id": b, "boot_id": b"12345678"} | changes
        writer.write(encode_frame(hello_of(mesh, **claims)))
        said = await read_until_closed(reader)  # the reason is sent only if the peer can act on it
        if reason == "other_cluster":  # From this, the dialer sees the reason by itself.
            assert said == encode_frame(mesh.hello())
        else:
            assert (reason.encode() in said) is (reason == "removed") is bool(said)
        assert mesh.counters.dropped[reason] == 1
        assert not mesh.inbox


async def test_a_link_ends_when_its_folder_turns_out_to_be_another() -> None:
    """The link was made before this node learned that the peer has lost its disk."""
    a, b = free_addresses(2)
    one, other = make_mesh(a, b), make_mesh(b, a)
    async with started(one, other):
        await linked(one, other)
        one.reason_to_refuse = lambda node_id, folder, life: "other_folder"
        one.set_peers((b,))
        await until(lambda: any(isinstance(event, RefusedByPeer) for event in other.inbox))
        assert not one.epoch(b)


async def test_a_frame_before_the_hello_is_refused() -> None:
    from cluster.consensus.network.message_format import HigherTerm

    (a,) = free_addresses(1)
    mesh = make_mesh(a)
    async with started(mesh):
        reader, writer = await prove(mesh)
        writer.write(encode_frame(HigherTerm(9)))
        assert await read_until_closed(reader) == b""
        assert mesh.counters.dropped["no_hello"] == 1


async def test_a_relayed_handshake_gives_the_relay_no_proof_for_a_second_one() -> None:
    """A man in the middle can relay one handshake (TLS prevents that), but cannot reuse it."""
    a, b = free_addresses(2)
    one, other = make_mesh(a, b), make_mesh(b, a)
    one._dial = other._dial = dials_nobody  # type: ignore[method-assign]
    async with started(one, other):
        reader, writer = await asyncio.open_connection(*address(one))
        far_reader, far_writer = await asyncio.open_connection(*address(other))
        nonce = os.urandom(32)
        for to in (writer, far_writer):  # both are listeners: neither proves anything first
            to.write(MAGIC + nonce)
        await reader.readexactly(GREETING_BYTES)
        far_greeting = await far_reader.readexactly(GREETING_BYTES)
        writer.write(far_greeting[len(MAGIC) :])
        assert await read_until_closed(reader) == b""
        assert one.counters.dropped["bad_proof"] == 1
        far_writer.close()


@pytest.mark.parametrize("is_full", [False, True])
async def test_frames_of_a_full_read_are_handled_in_a_later_loop_turn(is_full: bool) -> None:
    """The loop reads a socket up to 32 times in one turn while each read is full."""
    a, b = free_addresses(2)
    mesh = make_mesh(a, b)
    mesh._dial = dials_nobody  # type: ignore[method-assign]
    async with started(mesh):
        _, writer = await claim(mesh, b, b"1st boot")
        await until(lambda: mesh.epoch(b))
        told: list[str] = []
        mesh.arrived, mesh.wake = lambda: told.append("at once"), lambda: told.append("soon")
        frame = encode_frame(VoteReply(1))
        mesh._links[b].data_received(frame * (FULL_READ_BYTES // len(frame) + 1 if is_full else 1))
        assert told == ["soon" if is_full else "at once"]
        writer.close()

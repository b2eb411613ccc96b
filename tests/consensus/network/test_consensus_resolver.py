"""Tests resolving members' host names when the lookup hangs, fails or has several addresses."""

import asyncio
import socket
import threading
from pathlib import Path
from typing import Any

import pytest
from consensus_helpers import free_addresses, until
from mesh_helpers import (
    CLUSTER,
    KEY,
    dials_nobody,
    make_mesh,
    started,
)

from cluster.consensus import ConsensusConfig
from cluster.consensus.counters import RaftCounters
from cluster.consensus.network.mesh import Mesh
from cluster.consensus.network.resolver import Resolver

pytestmark = pytest.mark.real


# Names --------------------------------------------------------------------------------------


async def test_c12_a_hanging_name_server_costs_one_thread_and_no_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    release, calls = threading.Event(), []

    def hangs(host: str, *args: Any, **kwargs: Any) -> list[Any]:
        calls.append(host)
        release.wait()
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("10.0.0.7", 0))]

    monkeypatch.setattr("socket.getaddrinfo", hangs)
    resolver = Resolver()
    try:
        attempts = [asyncio.create_task(resolver.addresses("n2.example")) for _ in range(20)]
        await until(lambda: calls)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await resolver.addresses("n2.example")
        assert await resolver.addresses("localhost") == ["127.0.0.1", "::1"]
        assert await resolver.addresses("::1") == ["::1"]
        assert await asyncio.to_thread(lambda: "free") == "free"
    finally:
        release.set()
    assert await asyncio.gather(*attempts) == [["10.0.0.7"]] * 20
    assert calls == ["n2.example"]


async def test_while_names_do_not_resolve_the_last_answer_is_used(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answers: list[Any] = [["10.0.0.7", "10.0.0.8"], OSError("no server"), ["10.0.0.9"]]

    def look_up(host: str) -> list[str]:
        answer = answers.pop(0)
        if isinstance(answer, OSError):
            raise answer
        return list(answer)

    monkeypatch.setattr("cluster.consensus.network.resolver.look_up", look_up)
    resolver = Resolver()
    assert await resolver.addresses("n2.example") == ["10.0.0.7", "10.0.0.8"]
    assert await resolver.addresses("n2.example") == ["10.0.0.7", "10.0.0.8"]
    assert await resolver.addresses("n2.example") == ["10.0.0.9"]
    answers.append(OSError("no server"))
    with pytest.raises(OSError, match="no server"):
        await resolver.addresses("n3.example")


async def test_a_name_that_cannot_be_asked_for_is_an_error_each_time() -> None:
    resolver = Resolver()
    for _ in range(2):
        with pytest.raises(OSError):
            async with asyncio.timeout(5):
                await resolver.addresses("x" * 70 + ".example")


async def test_a_name_with_several_addresses_is_tried_on_all(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    a, b = free_addresses(2)
    name = b.replace("127.0.0.1", "n2.example")
    one, other = make_mesh(a, name), make_mesh(name, a)
    monkeypatch.setattr(
        "cluster.consensus.network.resolver.look_up", lambda host: ["127.0.0.77", "127.0.0.1"]
    )
    config = ConsensusConfig(name, b, (a,), Path("unused"))
    other = Mesh(config, KEY, RaftCounters(), lambda: None)
    other.identify(CLUSTER, "folder")
    other.set_peers(config.peers)
    other._dial = dials_nobody  # type: ignore[method-assign]
    async with started(one, other):
        await until(lambda: one.epoch(name))

"""TCP proxies in front of the nodes that can cut, delay and drop traffic, without root.

Each node advertises two proxies, for Raft and for HTTP. The caller of a Raft port is identified
from the first bytes, in which nodes name themselves (without TLS). The caller of an HTTP port is
looked up among the processes (on Linux). So each pair of nodes has one wire per direction. Clients
and workers are never cut, even if they use a proxied address.

Data on a cut wire is held and delivered late, as TCP's retransmissions would deliver it. For the
same reason, a lost packet is modelled as a pause of its connection.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Self

from chaos.live.processes import NodeAddress, free_ports

CHUNK_BYTES = 64 << 10
INTRODUCTION_BYTES_MAX = 4 << 10  # a dialer that has not named itself by then stays unknown
RESENT_S = (0.2, 0.8)


@dataclass
class Wire:
    """One direction between two nodes."""

    rng: Random
    delay_s: float = 0.0
    lost: float = 0.0
    whole: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self) -> None:
        self.whole.set()

    def set(self, *, cut: bool = False, delay_s: float = 0.0, lost: float = 0.0) -> None:
        self.delay_s, self.lost = delay_s, lost
        if cut:
            self.whole.clear()

    def heal(self) -> None:
        self.delay_s = self.lost = 0.0
        self.whole.set()

    async def carry(self) -> None:
        """Waits for as long as the wire's faults delay one chunk of data."""
        if self.delay_s:
            await asyncio.sleep(self.delay_s)
        if self.lost and self.rng.random() < self.lost:
            await asyncio.sleep(self.rng.uniform(*RESENT_S))
        await self.whole.wait()


class Wires:
    """An async context manager whose `places` are the addresses for a LocalCluster."""

    def __init__(self, nodes: int, seed: int | str) -> None:
        ports = iter(free_ports(4 * nodes))
        self._own, self._proxied, self._http, self._proxied_http = (
            [next(ports) for _ in range(nodes)] for _ in range(4)
        )
        self.places = [
            NodeAddress(*(f"127.0.0.1:{port}" for port in four[:2]), (),
                  *(f"127.0.0.1:{port}" for port in four[2:]))
            for four in zip(
                self._own, self._http, self._proxied, self._proxied_http, strict=True
            )
        ]  # fmt: skip
        self.owner: Callable[[int], str] = lambda port: ""  # the node that has this port open
        self._names = [f"n{n + 1}" for n in range(nodes)]
        rng = Random(f"wires/{seed}")
        self._wires = {
            (one, other): Wire(rng) for one in self._names for other in self._names if one != other
        }
        self._servers: list[asyncio.Server] = []
        self._open: set[asyncio.StreamWriter] = set()

    async def __aenter__(self) -> Self:
        for at, name in enumerate(self._names):
            await self._listen(self._proxied[at], _Raft(self, name), self._own[at])
            await self._listen(self._proxied_http[at], _Http(self, name), self._http[at])
        return self

    async def _listen(self, port: int, way: _Way, to: int) -> None:
        async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await self._join(_Call(self, way), to, reader, writer)

        self._servers.append(await asyncio.start_server(accepted, "127.0.0.1", port))

    async def __aexit__(self, *reason: object) -> None:
        for server in self._servers:
            server.close()
        self.heal()
        self.reset()

    # -- which wires -----------------------------------------------------------------------------

    @property
    def all(self) -> list[Wire]:
        return list(self._wires.values())

    def towards(self, name: str) -> list[Wire]:
        return [wire for (_, to), wire in self._wires.items() if to == name]

    def away_from(self, name: str) -> list[Wire]:
        return [wire for (source, _), wire in self._wires.items() if source == name]

    def around(self, name: str) -> list[Wire]:
        return self.towards(name) + self.away_from(name)

    def between(self, one: str, other: str) -> list[Wire]:
        return [self._wires[one, other], self._wires[other, one]]

    def cut(self, links: Iterable[tuple[str, str]]) -> None:
        for link in links:
            self._wires[link].set(cut=True)

    def heal(self) -> None:
        for wire in self.all:
            wire.heal()

    def reset(self) -> None:
        """Aborts all open connections."""
        for writer in list(self._open):
            writer.transport.abort()

    # -- carrying --------------------------------------------------------------------------------

    async def _join(
        self, call: _Call, to: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Proxies one incoming connection to the node that listens on port `to`."""
        try:
            there = await asyncio.open_connection("127.0.0.1", to)
        except OSError:
            writer.transport.abort()
            return
        call.meet(writer.get_extra_info("peername")[1])
        both = {writer, there[1]}
        self._open |= both
        pumps = [
            asyncio.create_task(call.pump(reader, there[1], is_dialer=True)),
            asyncio.create_task(call.pump(there[0], writer, is_dialer=False)),
        ]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for pump in pumps:
                pump.cancel()
            for end in both:
                end.transport.abort()
            self._open -= both

    def who(self, introduction: bytes, but: str) -> str:
        """Returns the node other than `but` whose address appears in `introduction`, or ""."""
        for name, place in zip(self._names, self.places, strict=True):
            if name != but and place.advertise.encode() in introduction:
                return name
        return ""

    def wire(self, source: str, to: str) -> Wire | None:
        return self._wires.get((source, to))


@dataclass(frozen=True)
class _Way:
    """Identifies the callers of one of a node's ports."""

    wires: Wires
    called: str

    def by_port(self, port: int) -> str:
        return ""

    def by_words(self, introduction: bytes) -> str:
        return ""


class _Raft(_Way):
    def by_words(self, introduction: bytes) -> str:
        return self.wires.who(introduction, self.called)


class _Http(_Way):
    def by_port(self, port: int) -> str:
        name = self.wires.owner(port)
        return name if name != self.called else ""


class _Call:
    """Both directions of one connection. The caller may be unknown until it sends data."""

    def __init__(self, wires: Wires, way: _Way) -> None:
        self._wires = wires
        self._way = way
        self._dialer = ""
        self._introduction = b""

    def meet(self, port: int) -> None:
        """Tries to identify the caller by its source port."""
        self._dialer = self._way.by_port(port)

    async def pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_dialer: bool
    ) -> None:
        with suppress(OSError):
            while data := await reader.read(CHUNK_BYTES):
                if is_dialer and not self._dialer:
                    self._listen(data)
                ends = (self._dialer, self._way.called)
                wire = self._wires.wire(*(ends if is_dialer else ends[::-1]))
                if wire is not None:
                    await wire.carry()
                writer.write(data)
                await writer.drain()

    def _listen(self, data: bytes) -> None:
        if len(self._introduction) < INTRODUCTION_BYTES_MAX:
            self._introduction += data
            self._dialer = self._way.by_words(self._introduction)

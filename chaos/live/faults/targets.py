"""The cluster, network and disk that a fault can act on."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Protocol

from chaos.live.network.proxies import Wires
from chaos.live.network.segment import Segment
from chaos.live.processes import Child, LocalCluster, NodeChild


class Links(Protocol):
    """The directed links between nodes. Cutting them does not affect clients."""

    def cut(self, links: Iterable[tuple[str, str]], /) -> None:
        """Blocks traffic from the first node of each pair to the second."""

    def heal(self) -> None: ...


@dataclass
class Field:
    cluster: LocalCluster
    rng: Random
    wires: Wires | None = None
    disk: Path | None = None  # a small file system that holds all data folders
    segment: Segment | None = None
    replaced: set[str] = field(default_factory=set)  # nodes that lost their data and came back

    @property
    def node(self) -> NodeChild:
        return self.rng.choice(self.cluster.nodes)

    @property
    def worker(self) -> Child:
        return self.rng.choice(self.cluster.workers)

    async def leader(self) -> NodeChild:
        return await self.cluster.leader()

    async def follower(self) -> NodeChild:
        leader = await self.leader()
        return self.rng.choice([node for node in self.cluster.nodes if node is not leader])

    @property
    def links(self) -> Links:
        links = self.segment or self.wires
        assert links is not None, "this scenario's cluster needs `segment` or `wires`"
        return links

    @property
    def cables(self) -> Wires:
        assert self.wires is not None, "this scenario's cluster needs `wires = true`"
        return self.wires


# Injects a fault for some seconds and undoes it. Then every process runs, but may not be ready.
Strike = Callable[[Field, float], Awaitable[None]]

"""Checks I9: the same log produces the same state on every node, also through snapshots."""

lazy from chaos.sim.raft.node import Life
lazy from chaos.sim.raft.world import World


class Digests:
    def __init__(self, world: World) -> None:
        self._world = world
        self._by_index: dict[int, int] = {}
        self._restored: dict[Life, int] = {}

    def applied(self, life: Life, index: int, digest: int) -> None:
        known = self._by_index.setdefault(index, digest)
        if known != digest:
            self._world.fail(f"{life.id} has digest {digest:08x} at {index}, others {known:08x}")

    def restored(self, life: Life, digest: int) -> None:
        """Record the digest of a loaded snapshot. `look` checks it once its index is known."""
        self._restored[life] = digest

    def look(self, life: Life) -> None:
        digest = self._restored.pop(life, None)
        if digest is None or life.probe is None:
            return
        index = applied = life.probe.state_key()[4]
        while index > 1 and index not in self._by_index:
            index -= 1
        if index > 1 and self._by_index[index] != digest:
            self._world.fail(
                f"{life.id} restored digest {digest:08x} at {applied}, "
                f"others had {self._by_index[index]:08x} at {index}"
            )

"""A private network segment for a cluster: one network namespace per node, joined by a bridge.

Packets are dropped silently, as by a broken switch: a cut node's own interface stays up, and its
connections stay open. This needs root, `ip` and a kernel with bridges. It changes only the
namespaces and interfaces that it creates.
"""

import os
import secrets
import shutil
import subprocess
from collections.abc import Iterable, Sequence
from typing import Self

from chaos.live.processes import NodeAddress

RAFT_PORT, HTTP_PORT = 7001, 8001
HOST_NUMBER = 254
NOBODY = "02:00:00:00:00:01"  # an unused MAC address


def is_possible() -> bool:
    """Whether this process may create network namespaces."""
    if os.geteuid() != 0 or shutil.which("ip") is None:
        return False
    try:
        with Segment(1):
            return True
    except subprocess.CalledProcessError, OSError:
        return False


def _ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True, capture_output=True, text=True)


class Segment:
    """A context manager whose `places` are the addresses for a LocalCluster.

    All nodes and this process can reach each other."""

    def __init__(self, nodes: int) -> None:
        mark = secrets.token_hex(2)
        self._net = f"10.{200 + secrets.randbelow(40)}.{secrets.randbelow(250)}"
        self._bridge = f"qbr{mark}"
        self._spaces = [f"qns{mark}n{n + 1}" for n in range(nodes)]
        self._ports = [f"qpt{mark}n{n + 1}" for n in range(nodes)]
        self._inner = [f"qif{mark}n{n + 1}" for n in range(nodes)]
        self._narrowed: set[int] = set()
        self._strayed: list[tuple[int, str]] = []  # blackholed (node, destination address)

    @property
    def places(self) -> list[NodeAddress]:
        return [
            NodeAddress(
                f"{self._net}.{n + 1}:{RAFT_PORT}",
                f"{self._net}.{n + 1}:{HTTP_PORT}",
                ("ip", "netns", "exec", space),
            )
            for n, space in enumerate(self._spaces)
        ]

    def __enter__(self) -> Self:
        try:
            _ip("link", "add", self._bridge, "type", "bridge")
            _ip("addr", "add", f"{self._net}.{HOST_NUMBER}/24", "dev", self._bridge)
            _ip("link", "set", self._bridge, "up")
            for n in range(len(self._spaces)):
                self._join(n)
        except BaseException:
            self._remove()
            raise
        return self

    def _join(self, n: int) -> None:
        space, port, inner = self._spaces[n], self._ports[n], self._inner[n]
        _ip("netns", "add", space)
        _ip("link", "add", port, "type", "veth", "peer", "name", inner)
        _ip("link", "set", inner, "netns", space)
        _ip("link", "set", port, "master", self._bridge)
        _ip("link", "set", port, "up")
        _ip("-n", space, "addr", "add", f"{self._net}.{n + 1}/24", "dev", inner)
        _ip("-n", space, "link", "set", inner, "up")
        _ip("-n", space, "link", "set", "lo", "up")

    def __exit__(self, *reason: object) -> None:
        self._remove()

    def _remove(self) -> None:
        names = [("netns", "del", space) for space in self._spaces]
        names += [("link", "del", port) for port in [*self._ports, self._bridge]]
        for words in names:
            subprocess.run(["ip", *words], check=False, capture_output=True)

    # -- faults ----------------------------------------------------------------------------------

    def cut_off(self, node: int) -> None:
        """Drops all traffic to and from the node with this index in `places`."""
        _ip("link", "set", self._ports[node], "down")

    def cut(self, links: Iterable[tuple[str, str]]) -> None:
        """Drops traffic from the first named node of each pair to the second, by routing it to an
        unused MAC address. Traffic between this process and the nodes is unaffected."""
        for name, to in links:
            n = int(name[1:]) - 1
            address = f"{self._net}.{to[1:]}"
            self._strayed.append((n, address))
            _ip("-n", self._spaces[n], "neigh", "replace", address, "lladdr", NOBODY,
                "dev", self._inner[n], "nud", "permanent")  # fmt: skip

    def cut_between(self, nodes: Sequence[int]) -> None:
        """Isolates these nodes from each other, but not from the remaining nodes."""
        for node in nodes:
            _ip("link", "set", self._ports[node], "type", "bridge_slave", "isolated", "on")

    def narrow(self, node: int, kbit_per_s: int) -> None:
        """Limits the node's outgoing bandwidth."""
        port, rate = self._inner[node], f"{kbit_per_s}kbit"
        tc = ("ip", "netns", "exec", self._spaces[node], "tc")
        words = ["qdisc", "add", "dev", port, "root", "handle", "1:", "htb", "default", "1"]
        subprocess.run([*tc, *words], check=True, capture_output=True)
        words = ["class", "add", "dev", port, "parent", "1:", "classid", "1:1", "htb"]
        subprocess.run([*tc, *words, "rate", rate], check=True, capture_output=True)
        self._narrowed.add(node)

    def heal(self) -> None:
        for node in self._narrowed:
            tc = ("ip", "netns", "exec", self._spaces[node], "tc")
            words = ["qdisc", "del", "dev", self._inner[node], "root"]
            subprocess.run([*tc, *words], check=True, capture_output=True)
        self._narrowed.clear()
        for n, address in self._strayed:
            _ip("-n", self._spaces[n], "neigh", "del", address, "dev", self._inner[n])
        self._strayed.clear()
        for port in self._ports:
            _ip("link", "set", port, "up")
            _ip("link", "set", port, "type", "bridge_slave", "isolated", "off")

"""Chooses among the IP addresses of one host name.

A node that is frozen or has no leader still accepts connections, so connecting does not show which
address works. An address at which a request has failed therefore moves to the end of the list.
"""

from collections.abc import Iterable

Host = tuple[str, int]  # A name and a port.
UNAVAILABLE = (502, 503, 504)


class HostRotation:
    """The addresses of each host that has several, best first. Threads need no lock, because the
    lists are replaced and never changed."""

    def __init__(self) -> None:
        self._addresses: dict[Host, list[str]] = {}
        self._left_at: dict[Host, float] = {}

    def in_turn(self, host: Host, resolved: Iterable[str]) -> list[str]:
        """Records the result of a DNS lookup, and returns it in the order in which to connect."""
        found = dict.fromkeys(resolved)
        known = [address for address in self._addresses.get(host, ()) if address in found]
        ordered = [address for address in found if address not in known] + known
        self._addresses[host] = ordered if len(ordered) > 1 else []
        return ordered

    def current(self, host: Host) -> str | None:
        """Returns the address to use, or None if there is no choice."""
        addresses = self._addresses.get(host)
        return addresses[0] if addresses else None

    def connected(self, host: Host, address: str) -> None:
        """Makes `address` the current one. Those before it were unreachable."""
        if address in (addresses := self._addresses.get(host, [])):
            index = addresses.index(address)
            self._addresses[host] = addresses[index:] + addresses[:index]

    def leave_current(self, host: Host, sent_at: float, now: float) -> None:
        """Moves to the next address for a silent request, unless another request has done so since
        this one was sent."""
        if self._left_at.get(host, sent_at) <= sent_at:
            self._left_at[host] = now
            self.failed(host, self.current(host))

    def failed(self, host: Host, address: str | None) -> None:
        self._addresses[host] = sorted(self._addresses.get(host, ()), key=lambda a: a == address)

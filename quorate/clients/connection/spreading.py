"""Chooses the follower through which a client submits while the leader is busy.

The leader names the candidates in its responses to submissions, and followers pass that header on.
A response without the header, or a failure, sends the client back to the leader.
"""

import os
from hashlib import blake2s
from typing import NamedTuple

from .addresses import NodeAddresses

BODY_BYTES_MAX = 16 << 10  # A larger submission gains little from being merged.
CHOICE_SECONDS = 5.0  # After this time, nodes that the client has discovered since are considered.
FORGET_SECONDS = 60.0
_SALT = os.urandom(8)  # Containers have equal process ids.


class Detour(NamedTuple):
    """The chosen `node`, which is empty if this client can use none of those in `offer`."""

    offer: str
    node: str
    chosen_at: float

    def usable_node(self, addresses: NodeAddresses, now: float) -> str:
        is_fresh = now - self.chosen_at < FORGET_SECONDS
        return self.node if is_fresh and addresses.may_follow(self.node, now) else ""


def choose_detour(
    previous: Detour | None, offer: str, addresses: NodeAddresses, now: float
) -> Detour:
    """Chooses one of the offered nodes. A client keeps its node, and so its connections, when other
    nodes come and go (rendezvous hashing). Forked processes choose independently."""
    if previous and previous.offer == offer and now - previous.chosen_at < CHOICE_SECONDS:
        return previous
    usable = [url for url in offer.split(",") if addresses.may_follow(url, now)]
    client = b"%b %d %d" % (_SALT, os.getpid(), id(addresses))
    node = max(usable, key=lambda url: blake2s(client + url.encode()).digest(), default="")
    return Detour(offer, node, now)

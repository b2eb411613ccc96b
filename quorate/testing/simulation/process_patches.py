"""What a simulation changes in its process and puts back: clocks, chance, what others set up.

It changes for the threads of the simulation only: a process that has run other tests has more.
"""

from __future__ import annotations

import gc
import os
import random
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from ...application import django_connections
from ...application.durable import blocking_calls as plain
from ...application.observers import WATCHERS
from ...clients.transport import Transport
from ...errors import NonRetryable
from .aiohttp_mocks import NODES
from .monkeypatching import replace
from .network import NO_NETWORK, NoNetwork
from .patched_time import virtual_time
from .shared_applications import clients_apart, known_sessions
from .stepped_threads import SteppedQueue, Turns
from .user_threads import stepped_threads

if TYPE_CHECKING:
    from .node import WorldClock

ELSEWHERE = (
    "there is no node at {} in a simulation. It has those of the Scheduler that simulated() was "
    "given: declare all tasks with that one, ask by its `client`, or keep what another one submits "
    "with quorate.testing.submitted(other)"
)


@contextmanager
def undisturbed() -> Iterator[None]:
    """Other tests may have set up Django, whose threads know no virtual time, or Sentry, which asks
    each call for the context that a real worker gives it."""
    with ExitStack() as stack:
        replace(stack, django_connections, "are_used", lambda: False)
        watchers = WATCHERS[:]
        WATCHERS.clear()
        stack.callback(lambda: WATCHERS.__setitem__(slice(None), watchers))
        yield


@contextmanager
def surroundings(clock: WorldClock, turns: Turns, seed: int) -> Iterator[None]:
    """Code that reads a clock or draws at random gets what the seed says; no socket leads out."""
    with ExitStack() as stack:
        stack.enter_context(undisturbed())
        # Else a quarter of the time goes into looking for garbage among what stays.
        stack.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(50_000, 20, 50)
        virtual_time(stack, clock, turns)
        _seeded_chance(stack, turns, seed)
        stepped_threads(stack, turns)
        replace(
            stack, plain, "SimpleQueue",
            lambda: SteppedQueue(turns) if turns.is_here() else SimpleQueue(),
        )  # fmt: skip
        clients_apart(stack, turns.loop)
        known_sessions(stack)
        connect = socket.socket.connect

        def refuse(sock: socket.socket, address: Any) -> None:
            if sock.family in (socket.AF_INET, socket.AF_INET6) and turns.is_here():
                raise NoNetwork(*address[:2])
            connect(sock, address)

        replace(stack, socket.socket, "connect", refuse)
        replace(stack, Transport, "_ask", _asks_only_here(turns))
        yield


def _seeded_chance(stack: ExitStack, turns: Turns, seed: int) -> None:
    """`random`, and what `uuid` and `secrets` draw from."""
    stack.callback(random.setstate, random.getstate())
    random.seed(seed)
    entropy, drawn = os.urandom, random.Random(f"entropy {seed}")

    def urandom(size: int, /) -> bytes:
        return drawn.randbytes(size) if turns.is_here() else entropy(size)

    replace(stack, os, "urandom", urandom)
    replace(stack, random, "_urandom", urandom)


def _asks_only_here(turns: Turns) -> Callable[..., Any]:
    """Nodes of another client would be tried for as long as if they were only away."""
    ask = Transport._ask

    async def told(self: Transport, node: str, *args: Any, **options: Any) -> Any:
        outcome = await ask(self, node, *args, **options)
        is_own = f"//{NODES}" in node or not turns.is_here()
        if not is_own and NO_NETWORK in str(getattr(outcome, "error", "")):
            raise NonRetryable(ELSEWHERE.format(node))
        return outcome

    return told

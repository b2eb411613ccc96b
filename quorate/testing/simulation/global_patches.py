"""Patches clocks, randomness, sockets and integrations for the duration of a simulation.

The patches apply only to the simulation's threads, because earlier tests may have left other
threads running.
"""

import gc
import os
import random
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from queue import SimpleQueue
from typing import Any

from ...application.durable import calls_from_sync_functions
from ...application.telemetry_observers import WATCHERS
from ...clients.transport import Transport
from ...errors import NonRetryable
from ...utils import django_connections, minimal_thread_pool
from .app_sharing_between_workers import isolate_clients, track_aiohttp_sessions
from .bypass_aiohttp_mocks import NODE_IP_PREFIX
from .deterministic_threads import SteppedQueue, SteppedThreadPool, ThreadScheduler
from .monkeypatching import patch_attribute
from .network import NO_NETWORK, NoNetwork
from .patched_time import patch_clock_functions
from .threading_patches import patch_threading
lazy from .node_clock import WorldClock

NO_NODE_MESSAGE = (
    "a simulation has no node at {}. Only the Scheduler that was passed to simulated() "
    "is connected: declare all tasks on that Scheduler and use its `client`, or record "
    "the submissions of another Scheduler with quorate.testing.submitted(other)"
)


@contextmanager
def without_integrations() -> Iterator[None]:
    """Disables integrations that other tests may have set up: Django, whose threads ignore virtual
    time, and Sentry, which expects the context of a real worker."""
    with ExitStack() as stack:
        patch_attribute(stack, django_connections, "is_django_in_use", lambda: False)
        watchers = WATCHERS[:]
        WATCHERS.clear()
        stack.callback(lambda: WATCHERS.__setitem__(slice(None), watchers))
        yield


@contextmanager
def simulated_environment(clock: WorldClock, turns: ThreadScheduler, seed: int) -> Iterator[None]:
    """Makes clocks and random numbers follow the seed, and blocks real sockets."""
    with ExitStack() as stack:
        stack.enter_context(without_integrations())
        # With the default thresholds, garbage collection takes a quarter of the time.
        stack.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(50_000, 20, 50)
        patch_clock_functions(stack, clock, turns)
        _seed_randomness(stack, turns, seed)
        patch_threading(stack, turns)
        patch_attribute(
            stack,
            calls_from_sync_functions,
            "SimpleQueue",
            lambda: SteppedQueue(turns) if turns.is_simulated_thread() else SimpleQueue(),
        )
        _step_single_threads(stack, turns)
        isolate_clients(stack, turns.loop)
        track_aiohttp_sessions(stack)
        connect = socket.socket.connect

        def refuse(sock: socket.socket, address: Any) -> None:
            if sock.family in (socket.AF_INET, socket.AF_INET6) and turns.is_simulated_thread():
                raise NoNetwork(*address[:2])
            connect(sock, address)

        patch_attribute(stack, socket.socket, "connect", refuse)
        patch_attribute(stack, Transport, "_send_once", _refuse_outside_requests(turns))
        yield


def _step_single_threads(stack: ExitStack, turns: ThreadScheduler) -> None:
    """Lets the threads of `run_in_thread`, such as a sensor's check, take turns with the loop."""
    real_pool = minimal_thread_pool.ThreadPool

    def new_pool() -> minimal_thread_pool.ThreadPool:
        return SteppedThreadPool(turns) if turns.is_simulated_thread() else real_pool()

    patch_attribute(stack, minimal_thread_pool, "ThreadPool", new_pool)


def _seed_randomness(stack: ExitStack, scheduler: ThreadScheduler, seed: int) -> None:
    """Seeds `random`, and the entropy source of `uuid` and `secrets`."""
    stack.callback(random.setstate, random.getstate())
    random.seed(seed)
    real_urandom, rng = os.urandom, random.Random(f"entropy {seed}")

    def urandom(size: int, /) -> bytes:
        return rng.randbytes(size) if scheduler.is_simulated_thread() else real_urandom(size)

    patch_attribute(stack, os, "urandom", urandom)
    patch_attribute(stack, random, "_urandom", urandom)


def _refuse_outside_requests(scheduler: ThreadScheduler) -> Callable[..., Any]:
    """Makes a request to a node outside the simulation fail at once. The client would otherwise
    retry as it does during an outage."""
    send_once = Transport._send_once

    async def checked_send(self: Transport, node: str, *args: Any, **options: Any) -> Any:
        outcome = await send_once(self, node, *args, **options)
        is_allowed = f"//{NODE_IP_PREFIX}" in node or not scheduler.is_simulated_thread()
        if not is_allowed and NO_NETWORK in str(getattr(outcome, "error", "")):
            raise NonRetryable(NO_NODE_MESSAGE.format(node))
        return outcome

    return checked_send

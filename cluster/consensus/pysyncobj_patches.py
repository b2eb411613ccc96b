"""Verifies pysyncobj's source files, and patches its module-level globals.

`RaftEngine` overrides private methods in four of the library's files. A change in those files could
silently disable a guard, so importing this package fails if their hashes differ. This module also
replaces what the library has no argument for: its journal factory, poller, clock and random
numbers.
"""

import _socket
import hashlib
import os
import random
import socket
import time
from pathlib import Path
from typing import Any, Protocol

import pysyncobj
from pysyncobj import journal as library_journal
from pysyncobj import syncobj as library

SHA256 = {
    "syncobj.py": "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4",
    "journal.py": "9cf1eaf6acc704581a4cf7d3de330a404403913107adc91c929778b7e3f35edf",
    "serializer.py": "4d39fde2f15000ad8f507ec229ebd4f6a86371b6f84d4dc1439a9cccd52857ee",
    "transport.py": "0c9d89f9c4781ec9772df8011d7975a1a4a1a5f541357e12eae85a813e92b50b",
}


def check_sources(folder: Path, expected: dict[str, str]) -> None:
    """Raises ImportError naming the first file whose content is not the expected one."""
    for name, digest in expected.items():
        actual = hashlib.sha256((folder / name).read_bytes()).hexdigest()
        if actual != digest:
            raise ImportError(
                f"{folder / name} is not the file of pysyncobj 0.3.17 that cluster.consensus was "
                f"verified against (sha256 {actual}); install exactly pysyncobj==0.3.17"
            )


class NullPoller:
    """A poller that does nothing. The engine polls after every tick, but asyncio owns the
    sockets."""

    def subscribe(self, descr: int, callback: object, mask: int) -> None:
        raise AssertionError("internal error in the Raft library: the engine must not own sockets")

    def unsubscribe(self, descr: int) -> None:
        raise AssertionError("internal error in the Raft library: the engine must not own sockets")

    def poll(self, timeout: float) -> None:
        return None


class TimeAndRandomness(Protocol):
    """A source of time and randomness: the real one, or a simulation's."""

    def monotonic(self) -> float: ...
    def random(self) -> float: ...
    def token(self, count: int) -> bytes: ...


class RealTimeAndRandomness:
    """The host's monotonic clock and real randomness."""

    monotonic = staticmethod(time.monotonic)
    random = staticmethod(random.random)
    token = staticmethod(os.urandom)


_surroundings: TimeAndRandomness = RealTimeAndRandomness()


def set_clock_and_randomness(source: TimeAndRandomness) -> TimeAndRandomness:
    """Replace the clock and randomness for the whole process, and return the previous source."""
    global _surroundings
    previous, _surroundings = _surroundings, source
    library.monotonicTime = source.monotonic
    library.random = source
    return previous


def install_hooks() -> None:
    """Makes the engine accept a journal object, own no poller and read our clock."""

    def create_journal(journal: Any) -> Any:
        if not isinstance(journal, library_journal.Journal):
            raise AssertionError(
                "internal error: consensus never runs on a journal of the library pysyncobj, "
                "only on Quorate's own journal"
            )
        return journal

    library.createJournal = create_journal
    library.createPoller = lambda kind: NullPoller()
    set_clock_and_randomness(_surroundings)


check_sources(Path(pysyncobj.__file__).parent, SHA256)
install_hooks()
# Importing the library replaces this function, in the whole process, with one for Windows.
socket.inet_ntop = _socket.inet_ntop


def now() -> float:
    """Return the seconds on the engine's clock. The clock is looked up on each call, because tests
    and the simulation replace it."""
    seconds: float = library.monotonicTime()
    return seconds


def uniform(low: float, high: float) -> float:
    """Return a random number in a range, from a generator that simulations can replace."""
    return low + (high - low) * float(library.random.random())


def random_bytes(count: int) -> bytes:
    """Return random bytes for a unique id, such as a boot id or file nonce. Not for secrets."""
    return _surroundings.token(count)

"""Tests that connections to the large-output store are reused: each costs half a second of CPU."""

import os
import threading
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from quorate.clients.large_outputs import LargeOutputStore


class Store(MemoryFileSystem):  # type: ignore[misc]
    """Records each instance that writes, and calls `first[value]` before it writes that value."""

    protocol = "counted"
    cachable = False
    opened: ClassVar[list[Store]] = []
    first: ClassVar[dict[bytes, Callable[[], object]]] = {}

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return "/" + path.removeprefix("counted://").strip("/")

    def pipe_file(self, path: str, value: bytes, **options: Any) -> None:
        if not any(self is each for each in self.opened):
            self.opened.append(self)
        self.first.pop(value, lambda: None)()
        super().pipe_file(path, value, **options)


@pytest.fixture
def store() -> Iterator[type[Store]]:
    fsspec.register_implementation("counted", Store, clobber=True)
    yield Store
    Store.opened.clear()
    Store.first.clear()
    MemoryFileSystem.store.clear()


class Watched:
    """A lock that signals `came` whenever a thread tries to acquire it."""

    def __init__(self) -> None:
        self.came = threading.Semaphore(0)
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        self.came.release()
        self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()


def test_a_thread_that_waits_for_a_new_connection_shares_it(
    store: type[Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    outputs, lock = LargeOutputStore("counted://outputs"), Watched()
    monkeypatch.setattr(outputs, "_opening", {os.getpid(): lock})
    is_slow, may_end = threading.Event(), threading.Event()
    slow = threading.Thread(target=outputs.put, args=(2, 1, b"slow"), daemon=True)

    def while_it_is_tried() -> None:
        lock.came.acquire()
        slow.start()
        assert lock.came.acquire(timeout=60)

    def until_another_is_there() -> None:
        is_slow.set()
        may_end.wait(60)

    def broken() -> None:
        raise ConnectionError("it broke")

    store.first.update(
        {b"first": while_it_is_tried, b"slow": until_another_is_there, b"third": broken}
    )
    outputs.put(1, 1, b"first")
    assert is_slow.wait(60)
    assert len(store.opened) == 1
    outputs.put(3, 1, b"third")  # This write fails, and opens a new connection.
    may_end.set()
    slow.join(60)
    outputs.put(4, 1, b"fourth")  # The late response did not bring the old connection back.
    assert len(store.opened) == 2

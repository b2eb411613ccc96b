"""Keeps the bindings of queues in the cluster, so that a sender can route through an exchange to
queues that only the workers have declared."""

import re
import time
from typing import NamedTuple

from quorate.wire import decoders
from quorate.wire.broker import NewRecord

from .cluster import Cluster, as_json, label, unless_forbidden

CACHE_SECONDS = 1.0
TEMPORARY_SECONDS = 30 * 86_400  # for the bindings of queues that a broker would delete by itself


class Binding(NamedTuple):
    """An entry of Kombu's routing table. Only topic exchanges have a `pattern`."""

    routing_key: str
    pattern: str | None
    queue: str

    def matches(self, routing_key: str) -> bool:
        if self.pattern:
            return re.match(self.pattern, routing_key) is not None
        return self.routing_key == routing_key


# Marks a fanout exchange, which Celery's senders do not declare.
FANOUT = Binding("#", ".*", "")


class Bindings:
    """A key for single queues cannot use records. It routes by its own declarations alone."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._cache: dict[str, tuple[float, list[Binding]]] = {}

    def add(self, exchange: str, binding: Binding, *, is_temporary: bool) -> None:
        if binding in self._of(exchange, CACHE_SECONDS) and not is_temporary:
            return
        name, ttl = self._name(exchange, binding), TEMPORARY_SECONDS if is_temporary else None
        with unless_forbidden():
            self._cluster.write(NewRecord(name, as_json(binding), ttl, pinned=True))
        self._cache.pop(exchange, None)

    def remove(self, exchange: str, binding: Binding) -> None:
        with unless_forbidden():
            self._cluster.write(delete=[self._name(exchange, binding)])
        self._cache.pop(exchange, None)

    def queues_for(self, exchange: str, routing_key: str, *, is_expected: bool) -> set[str]:
        """With `is_expected`, a cached answer without queues is checked again."""
        for age_max in (CACHE_SECONDS, 0) if is_expected else (CACHE_SECONDS,):
            if found := {b.queue for b in self._of(exchange, age_max) if b.matches(routing_key)}:
                break
        return found

    def _of(self, exchange: str, age_max: float) -> list[Binding]:
        cached = self._cache.get(exchange)
        if cached is None or time.monotonic() - cached[0] >= age_max:
            bindings = []
            with unless_forbidden():
                records = self._cluster.pinned(self._prefix(exchange))
                bindings = [decoders.decode(each.payload, type=Binding) for each in records]
            cached = self._cache[exchange] = time.monotonic(), bindings
        return cached[1]

    def _prefix(self, exchange: str) -> str:
        return f"{self._cluster.prefix}binding/{label(exchange)!r}/"

    def _name(self, exchange: str, binding: Binding) -> str:
        return f"{self._prefix(exchange)}{label(binding.queue)!r}/{label(binding.routing_key)}"

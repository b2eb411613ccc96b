"""Forgets the outbox relays of a deleted tenant."""

from collections.abc import Iterator

from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.jobs.tables.outbox_deduplication import Relays


def forget_relays(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    state.tables[Relays].drop_tenant(tenant)
    yield

"""What is known of durable functions."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from cluster.machine.base.levels import RELAYS
from cluster.machine.base.noun import Noun
from cluster.machine.durable.callers import Callers
from cluster.machine.durable.records import AdvanceFunctions
from cluster.machine.durable.table import Functions, PastEvents
from cluster.machine.results import Rejected

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State


def _forget(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Its events; its functions go with their jobs."""
    events = state.tables[PastEvents]
    for name in [name for name in events.by_name if name.startswith(f"{tenant}.")]:
        events.drop(name)
        yield


NOUN = Noun(
    name="function",
    level=RELAYS,
    tables=(Functions, PastEvents, Callers),
    commands=(AdvanceFunctions,),
    reducers=("durable.advancing",),
    forget=_forget,
    refusals={
        Rejected.JOB_OVER: ("conflict", "a job that this one has to do with is over"),
        Rejected.TOO_MANY: ("conflict", "the function has too many steps and waits"),
        Rejected.TOO_LARGE: ("payload_too_large", "the results of the function are too large"),
        Rejected.AFTER_REFUSED: ("conflict", "what was said before it was refused"),
        Rejected.CALLED: ("conflict", "the function that called this job waits for it no more"),
    },
)

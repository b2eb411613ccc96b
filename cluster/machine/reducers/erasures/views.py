"""Read-only queries about erasures."""

from cluster.machine.state import State
from cluster.machine.stored.erasures.rows import ScrubRequest
from cluster.machine.stored.erasures.tables import Erasures, ScrubRequests


def erasures(state: State) -> Erasures:
    return state.tables[Erasures]


def last_request(state: State) -> ScrubRequest:
    return state.tables[ScrubRequests].last

"""The dependencies that most components of a Raft node need, bundled as one object."""

from __future__ import annotations

from dataclasses import dataclass

from .counters import Counters
from .log.journal import Journal
from .members.current_configuration import Roster
from .network.mesh import Network
from .public_types import ConsensusConfig
from .pysyncobj_adapter import Engine
from .replication.replies_awaiting_fsync import SendQueue
from .safety_guards import Guards


@dataclass(frozen=True)
class Shared:
    config: ConsensusConfig
    engine: Engine
    journal: Journal
    network: Network
    send_queue: SendQueue
    guards: Guards
    counters: Counters
    roster: Roster


class RaftComponent:
    """A base class for Raft components, which copies the fields of `Shared` to attributes."""

    def __init__(self, shared: Shared) -> None:
        self._config = shared.config
        self._engine = shared.engine
        self._journal = shared.journal
        self._network = shared.network
        self._send_queue = shared.send_queue
        self._guards = shared.guards
        self._counters = shared.counters
        self._roster = shared.roster

"""The dependencies that most components of a Raft node need, bundled as one object."""

from dataclasses import dataclass

from .counters import RaftCounters
from .log.journal import Journal
from .members.current_configuration import MemberTracker
from .network.mesh import RaftNetwork
from .public_types import ConsensusConfig
from .pysyncobj_adapter import RaftEngine
from .pysyncobj_safety_guards import SafetyGuards
from .replication.replies_awaiting_fsync import SendQueue


@dataclass(frozen=True)
class RaftDependencies:
    config: ConsensusConfig
    engine: RaftEngine
    journal: Journal
    network: RaftNetwork
    send_queue: SendQueue
    guards: SafetyGuards
    counters: RaftCounters
    member_tracker: MemberTracker


class RaftComponent:
    """A base class for Raft components, which copies the fields of `RaftDependencies` to
    attributes."""

    def __init__(self, dependencies: RaftDependencies) -> None:
        self._config = dependencies.config
        self._engine = dependencies.engine
        self._journal = dependencies.journal
        self._network = dependencies.network
        self._send_queue = dependencies.send_queue
        self._guards = dependencies.guards
        self._counters = dependencies.counters
        self._member_tracker = dependencies.member_tracker

"""Raft consensus: replicates a log of opaque entries and applies them to a state machine.

`Consensus` is one Raft node. It takes a `ConsensusConfig` and a `ReplicatedMachine`, and knows
nothing about jobs. Inside it, `RaftCore` holds the protocol logic without I/O, and a `RaftHost`
supplies sockets, disk and threads, so the same code runs in a deterministic simulation.

The Raft implementation builds on pysyncobj, called "the engine" here. No other package imports it;
docs/understand/decisions.md explains why it is wrapped so tightly. A code such as A9 in a comment
refers to a pysyncobj defect that is listed in pysyncobj_safety_guards.py.

Invariants:

* A node sends a vote or an acknowledgement only after the state behind it is on disk.
* An entry is committed only when it is on the disks of a majority of the voters.
* Every proposal ends exactly once, as applied, refused or unknown.
* A node stops if an invariant is violated or its disk fails. A full disk only pauses it.
"""

from . import pysyncobj_crypto_stub

# isort: split
from .network.tls import check_tls
from .public_types import (
    BUSY,
    DISK_FULL,
    ConsensusConfig,
    ConsensusError,
    ConsensusStartError,
    FatalError,
    MembershipError,
    PeerStatus,
    ProposalCallback,
    ProposalOutcome,
    ReadError,
    ReadFailure,
    ReplicatedMachine,
    Role,
    RoleCallback,
    SnapshotError,
    TlsFiles,
    TransferError,
)
from .raft_node import Consensus
from .snapshots.file import SnapshotFile, SnapshotFileError, read_snapshot_copy, write_snapshot_copy
from .snapshots.restored_data_folder import bootstrap, create_data_folder

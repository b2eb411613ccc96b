"""Defines `BackupSource`, the parts of a node that are needed to take a backup."""

from typing import NamedTuple

from cluster.consensus import Consensus
from cluster.history import History


class BackupSource(NamedTuple):
    """The parts of a node that a backup reads."""

    consensus: Consensus
    history: History
    node_id: str
    release: str

"""A node like `node.py` that simulates an older release, with only the base feature level.

If it receives data of a later level, it reports that and exits, because its replica would diverge.
That must never happen.
"""

from __future__ import annotations

import os
import sys

from chaos.sim.rollout import OlderState
from cluster import main as command_line
from cluster.machine.feature_level_support import BASE_LEVEL
from cluster.node import Node

EXIT_MET = 3


class EndingState(OlderState):
    """Exits the process where the simulation would report a violation."""

    def met(self, what: str) -> None:
        print(f"met {what}, which this release cannot read", file=sys.stderr, flush=True)
        os._exit(EXIT_MET)


class OlderNode(Node):
    """A node of the previous release."""

    highest_level = BASE_LEVEL
    make_raft = EndingState


if __name__ == "__main__":
    command_line.Node = OlderNode  # type: ignore[attr-defined]
    sys.exit(command_line.main())

"""Runs a node that waits long for a silent leader, but not for a missing one.

    python quick_elections.py node.py --election-min-ms 5000 --election-max-ms 6000 ...

Tests give their nodes long election timeouts, so that a busy machine does not replace a leader. The
same timeouts would delay the first election of every test. A node that this program starts uses the
default timeouts while it knows no leader. Pre-votes keep it from deposing a leader that works.

The variable REPLACED_LEADER_SECONDS sets how long a follower waits for a replaced leader's response
to a forwarded request.
"""

import os
import runpy
import sys

from cluster.api.http import forwarding
from cluster.consensus.pysyncobj_adapter import RaftEngine
from cluster.consensus.pysyncobj_patches import now, uniform

SHORTEST_S, LONGEST_S = 0.3, 0.6


def shorten_elections() -> None:
    tick = RaftEngine.tick

    def tick_and_shorten(engine: RaftEngine) -> None:
        tick(engine)
        if engine.leader() is None and engine.deadline > now() + LONGEST_S:
            engine.deadline = now() + uniform(SHORTEST_S, LONGEST_S)

    RaftEngine.tick = tick_and_shorten  # type: ignore[method-assign,assignment]


if __name__ == "__main__":
    shorten_elections()
    if seconds := os.environ.get("REPLACED_LEADER_SECONDS"):
        forwarding.SUPERSEDED_SECONDS = forwarding.LEADERLESS_SECONDS = float(seconds)
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")

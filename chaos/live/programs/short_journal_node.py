"""A node that keeps only 2 MiB of journal for lagging peers, so that they soon need a snapshot."""

import runpy

from chaos.live.processes import NODE
from cluster.consensus.public_types import ConsensusConfig

if __name__ == "__main__":
    ConsensusConfig.trailing_bytes = 2 << 20
    runpy.run_path(str(NODE), run_name="__main__")

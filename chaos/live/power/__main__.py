"""Simulates power losses of real nodes, which must restart and keep all acknowledged writes.

    python -m chaos.live.power --minutes 60 --seed 7

A preloaded library logs every file operation of the nodes. For any position in that log, the disks
are rebuilt as a power loss could have left them. The seed determines the requests, when power is
lost and what survives, but not how far the nodes had got. After a failure, the folder with disks
and logs is kept.
"""

import argparse
import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

from chaos.live.build import commit
from chaos.live.power.build_recorder import NoRecorderError, recorder
from chaos.live.power.run import LOSSES, run


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.power", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--minutes", type=float, default=5.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--losses", type=int, default=LOSSES, help="power losses per recording")
    parser.add_argument("--folder", type=Path, help="for disks and logs (default: temporary)")
    arguments = parser.parse_args()
    try:
        recorder()
    except NoRecorderError as error:
        print(f"NOTHING RAN: {error}")
        return 3
    folder = arguments.folder or Path(tempfile.mkdtemp(prefix="quorate-power-"))
    report = asyncio.run(run(folder, arguments.seed, arguments.minutes, arguments.losses))
    print(report)
    if report.faults:
        print(f"FAILED at commit {commit()}; disks and logs: {folder}")
        return 1
    if arguments.folder is None:
        shutil.rmtree(folder)
    print(f"CLEAN at commit {commit()}")
    return 0


if __name__ == "__main__":
    sys.exit(main())

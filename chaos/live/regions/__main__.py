"""`python -m chaos.live.regions [SCENARIO ...]`: a standby region with real processes (Linux).

Without arguments it runs all scenarios. `campaign --minutes 60` makes random switchovers, failovers
and partitions for an hour. The exit code is 1 if a promise was broken or, without --any-time, if a
pause was too long.
"""

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
import traceback
from pathlib import Path

from chaos.live import processes
from chaos.live.regions.scenarios import LIMITS, SCENARIOS, campaign
from chaos.live.regions.world import World, trust_new_authority
from quorate.cli.access.certificates import Pair

CUT_S = 30.0
STRETCHED = ("eu", "eu", "us", "us", "ap")
PORTS_NEEDED = 500
TIMEOUTS_MS = {"heartbeat": 75, "election-min": 300, "election-max": 600}  # the defaults


async def run(name: str, folder: Path, authority: Pair, options: argparse.Namespace) -> bool:
    scenario = SCENARIOS.get(name) or campaign(options.seed)
    round_trip_s = options.round_trip_ms / 1000
    flags = [f"--{key}-ms={ms * options.slow}" for key, ms in TIMEOUTS_MS.items()]
    if name == "stretched":
        flags += ["--preferred-region", "eu"]
        world = World(folder, authority, STRETCHED, (), round_trip_s=round_trip_s, flags=flags)
    else:
        world = World(folder, authority, round_trip_s=round_trip_s, flags=flags)
    try:
        async with world:
            world.begin_load(options.rate)
            figures = await scenario(world, options.minutes * 60 if name == "campaign" else CUT_S)
    except Exception:
        print(f"{name} FAILED; the logs are in {folder}\n{traceback.format_exc()}", flush=True)
        return False
    late = [key for key, limit in LIMITS.items() if figures.get(key, 0) > limit]
    shown = ", ".join(f"{key} {round(value, 2):g}" for key, value in figures.items())
    verdict = f"TOO SLOW ({', '.join(late)})" if late else "good"
    print(f"{name} {verdict}: {shown}; load average {os.getloadavg()[0]:.1f}", flush=True)
    shutil.rmtree(folder)
    return options.any_time or not late


def main() -> int:
    parser = argparse.ArgumentParser("python -m chaos.live.regions", description=__doc__)
    parser.add_argument("scenarios", nargs="*", help=", ".join([*SCENARIOS, "campaign"]))
    parser.add_argument("--rate", type=float, default=200.0, help="jobs per second (200)")
    parser.add_argument("--round-trip-ms", type=float, default=150.0, help="between regions (150)")
    parser.add_argument("--minutes", type=float, default=60.0, help="campaign duration (60)")
    parser.add_argument("--seed", type=int, default=1, help="campaign seed (1)")
    text = "multiply the Raft timeouts by this, on a busy machine (1)"
    parser.add_argument("--slow", type=int, default=1, help=text)
    parser.add_argument("--any-time", action="store_true", help="accept long pauses")
    parser.add_argument("--first-port", type=int, help=f"use only {PORTS_NEEDED} ports from here")
    options = parser.parse_args()
    if unknown := {*options.scenarios} - {*SCENARIOS, "campaign"}:
        parser.error(f"there is no scenario {min(unknown)}")
    if options.first_port is not None:
        try:
            processes.use_only(options.first_port, PORTS_NEEDED)
        except ValueError as error:
            parser.error(str(error))
    folder = Path(tempfile.mkdtemp(prefix="quorate-regions-"))
    authority = trust_new_authority(folder)
    names = dict.fromkeys(options.scenarios or SCENARIOS)
    results = [asyncio.run(run(name, folder / name, authority, options)) for name in names]
    if not any(path.is_dir() for path in folder.iterdir()):
        shutil.rmtree(folder)
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())

"""`python -m chaos.live.splits [SCENARIO ...]`: splits of cells with real processes.

Without arguments it runs all scenarios. The exit code is 1 if a promise was broken or, without
--any-time, if a pause was too long or the CPU time too high. All scenarios use TLS, API keys and
encryption.
"""

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
import traceback
from datetime import timedelta
from pathlib import Path

from quorate.cli.access.certificates import Pair, make_authority

PORTS_NEEDED = 500
NAMES = ("one_address", "under_load", "crashes", "afterwards", "restore")


async def run(name: str, folder: Path, authority: Pair, options: argparse.Namespace) -> bool:
    from chaos.live.processes import ROOT
    from chaos.live.splits.scenarios import LIMITS, SCENARIOS
    from chaos.live.splits.world import World

    try:
        async with World(folder, authority, options.rate, options.release or ROOT) as world:
            figures = await SCENARIOS[name](world)
    except Exception:
        print(f"{name} FAILED; the logs are in {folder}\n{traceback.format_exc()}", flush=True)
        return False
    late = [key for key, limit in LIMITS.items() if figures.get(key, 0) > limit]
    shown = ", ".join(f"{key} {round(value, 2):g}" for key, value in figures.items())
    verdict = f"TOO SLOW ({', '.join(late)})" if late else "good"
    print(f"{name} {verdict}: {shown}; load average {os.getloadavg()[0]:.1f}", flush=True)
    if not options.keep:
        shutil.rmtree(folder)
    return options.any_time or not late


def main() -> int:
    parser = argparse.ArgumentParser("python -m chaos.live.splits", description=__doc__)
    parser.add_argument("scenarios", nargs="*", help=", ".join(NAMES))
    parser.add_argument("--rate", type=float, default=50.0, help="jobs per second and tenant (50)")
    parser.add_argument("--any-time", action="store_true", help="accept any pause and CPU time")
    parser.add_argument(
        "--release",
        type=lambda text: Path(text).resolve(),
        help="a checkout of the last release, from which to run the workers and some clients",
    )
    parser.add_argument("--keep", action="store_true", help="keep the logs and the data folders")
    parser.add_argument("--first-port", type=int, help=f"use only {PORTS_NEEDED} ports from here")
    options = parser.parse_args()
    if unknown := {*options.scenarios} - {*NAMES}:
        parser.error(f"there is no scenario {min(unknown)}")
    folder = Path(tempfile.mkdtemp(prefix="quorate-splits-"))
    authority = make_authority(timedelta(days=180))
    (folder / "ca.crt").write_bytes(authority.certificate_pem())
    os.environ["SSL_CERT_FILE"] = str(folder / "ca.crt")  # aiohttp reads it when it is imported.
    from chaos.live import processes

    if options.first_port is not None:
        try:
            processes.use_only(options.first_port, PORTS_NEEDED)
        except ValueError as error:
            shutil.rmtree(folder)
            parser.error(str(error))
    names = dict.fromkeys(options.scenarios or NAMES)
    results = [asyncio.run(run(name, folder / name, authority, options)) for name in names]
    if not any(path.is_dir() for path in folder.iterdir()):
        shutil.rmtree(folder)
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
